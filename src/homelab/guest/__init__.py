"""Manages a VM's operating system: its address, login, first boot, packages, updates and user data."""
