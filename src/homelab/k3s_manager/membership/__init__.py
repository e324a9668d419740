"""Bootstraps the cluster, and lets nodes join and leave it."""
