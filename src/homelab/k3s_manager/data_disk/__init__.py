"""The data disk inside a VM: how it is mounted and filled, and what comes along on it to another system."""
