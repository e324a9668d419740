"""Access to the k3s cluster: its servers, Nodes, roles, join tokens and versions."""
