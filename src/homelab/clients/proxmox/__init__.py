"""One client for Proxmox, over its API or over SSH."""
