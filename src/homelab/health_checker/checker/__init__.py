"""Gives each VM in `.env` its verdict: first by what Proxmox says, and then by what k3s says. Read-only."""

from homelab.health_checker.checker.observation import VMHealthChecker
from homelab.health_checker.checker.proxmox_verdicts import power_verdict
from homelab.health_checker.checker.stale_nodes import RECENT_BOOT_S, find_live_copy, wait_for_node_status

__all__ = ["RECENT_BOOT_S", "VMHealthChecker", "find_live_copy", "power_verdict", "wait_for_node_status"]
