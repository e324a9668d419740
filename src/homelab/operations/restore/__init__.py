"""Restores a lost cluster from a backup, and rolls a cluster back to one."""
