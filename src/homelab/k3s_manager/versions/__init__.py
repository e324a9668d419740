"""Releases of k3s: what is known of them, how they are downloaded, and how a cluster is upgraded."""
