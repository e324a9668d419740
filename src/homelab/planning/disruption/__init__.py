"""Decides whether a VM may be taken down or started right now."""
