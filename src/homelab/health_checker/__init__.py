"""Observes each Proxmox node and its VM. Read-only."""

from homelab.health_checker.checker import VMHealthChecker

__all__ = ["VMHealthChecker"]
