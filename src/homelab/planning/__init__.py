"""Decisions as pure functions: the planner, the guards, the VM specification and renewal."""
