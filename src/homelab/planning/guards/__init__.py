"""Reasons not to delete or rebuild a VM, each with the command or setting that resolves it. Pure functions."""
