"""Observes each Proxmox host and its VMs. Read-only."""

from homelab.health_checker.checker import VMHealthChecker

__all__ = ["VMHealthChecker"]
