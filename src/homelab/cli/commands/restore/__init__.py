"""`homelab restore`: restores the cluster from a backup."""
