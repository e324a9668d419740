"""Proxmox VE: its state, the rules that change it, and the API and commands that reach them."""
