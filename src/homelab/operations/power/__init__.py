"""Stops, starts and restarts the VMs that the user names."""
