"""`homelab schedule --on`: the owner's computer keeps `.env`, and another machine runs the schedule with a copy."""
