"""All network access: Proxmox, SSH, HTTP and Kubernetes."""
