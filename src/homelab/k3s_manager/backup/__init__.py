"""Cluster backups on this machine: the archive format, creation, retention and restore."""
