"""Decides which VMs are due for a fresh OS or for package updates."""
