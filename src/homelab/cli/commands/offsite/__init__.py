"""`homelab offsite`: `command` turns the off-site copy on and off, and `credentials` asks for its two secrets."""
