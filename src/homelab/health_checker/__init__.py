"""Observes each Proxmox host and its VMs. It changes neither, and stores only what its own checks must remember."""

from homelab.health_checker.checker import VMHealthChecker

__all__ = ["VMHealthChecker"]
