"""What concerns a VM's operating system: address, login, first boot, packages, updates, and what people put there."""
