"""Checks before a VM is created on a node: all problems at once, each with its cure. Read-only."""
