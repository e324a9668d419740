"""Judges the k3s servers together: which have lost or outdated data, and how they share the virtual IP."""
