"""Backups of the cluster on this machine: the file's format, taking one, and which ones are kept."""
