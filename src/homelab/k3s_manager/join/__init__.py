"""How a VM becomes a member: what it needs, what it is given, how k3s is installed, and why that may fail."""
