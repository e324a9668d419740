"""Decides which Proxmox options may be written to an existing VM."""
