"""Reaches a VM: its address, its guest agent and the SSH login."""
