"""`homelab schedule`: installs and removes scheduled runs."""
