"""Mounts and fills the data disk inside a VM, so that its data is preserved across a rebuild."""
