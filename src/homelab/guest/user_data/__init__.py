"""Scans, saves and restores the user's data in a VM."""
