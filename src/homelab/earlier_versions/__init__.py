"""Reads what earlier versions of homelab left, and turns it into what this version would have left."""
