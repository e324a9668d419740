"""The computer on which homelab runs: the user's account, `.env` and the command that starts homelab."""
