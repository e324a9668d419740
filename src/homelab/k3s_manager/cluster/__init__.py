"""Reaches a k3s server, reads and labels nodes, and knows roles, tokens and versions."""
