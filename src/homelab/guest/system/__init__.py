"""Runs apt and systemd in a VM, and installs updates and the tools that homelab needs there."""
