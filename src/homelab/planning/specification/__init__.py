"""Says what a VM should be like: its size, disks and Proxmox parameters, and which value wins."""
