"""Helpers for scenarios with K3S_VIP."""

from __future__ import annotations

import json
from pathlib import Path

import yaml

from pvelab.lab import Lab
from support.scenarios.world import servers


def running_vms(lab: Lab) -> set[str]:
    return {vm["config"]["name"] for vm in lab.snapshot()["vms"].values() if vm["status"] == "running"}


def holders(lab: Lab, address: str) -> list[str]:
    """Return the VMs that have the address on an interface."""
    return [name for name in sorted(running_vms(lab)) if f'"{address}"' in lab.shell(name, "ip -j address show")]


def with_keepalived(lab: Lab) -> set[str]:
    """Return the running servers in which homelab's keepalived is active."""
    names = servers(lab) & running_vms(lab)
    return {name for name in names if lab.shell(name, "systemctl is-active homelab-vip | cat").strip() == "active"}


def scanned_changes(lab: Lab, name: str) -> set[str]:
    """Return what the scan in a VM finds, except the packages that homelab itself removes from every result."""
    changes = json.loads(lab.shell(name, "python3 /var/lib/homelab/scan_os_disk.py print"))["changes"]
    return {change["name"] for change in changes} - {"nfs-common", "open-iscsi", "qemu-guest-agent", "cron", "rsync"}


def kubeconfig_url(path: Path) -> str:
    return str(yaml.safe_load(path.read_text())["clusters"][0]["cluster"]["server"])
