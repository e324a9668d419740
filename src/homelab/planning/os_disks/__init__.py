"""Identifies the OS disks that a VM has besides its own, and decides which are no longer needed."""
