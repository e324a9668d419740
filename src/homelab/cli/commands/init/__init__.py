"""`homelab init`: writes `.env` for a Proxmox cluster."""
