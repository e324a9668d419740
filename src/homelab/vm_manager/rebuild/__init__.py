"""Gives a VM a fresh OS while preserving its data."""
