"""Upgrades k3s on the whole cluster."""
