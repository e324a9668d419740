"""`homelab status`: shows the state of the VMs and the cluster."""
