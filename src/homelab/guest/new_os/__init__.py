"""Takes a new OS from its first boot to the point at which k3s can start."""
