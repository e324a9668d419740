"""`homelab destroy`: removes what homelab has created."""
