"""Ubuntu, as it runs in the VMs and on the external k3s servers."""
