"""`homelab help`: shows and searches the manual."""
