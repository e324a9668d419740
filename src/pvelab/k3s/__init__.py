"""k3s: its installer, its service and command, etcd, and the clusters that its nodes form."""
