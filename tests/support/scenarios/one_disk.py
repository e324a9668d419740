"""Helpers for scenarios with single-disk VMs."""

from __future__ import annotations

from typing import Any

from pvelab.lab import Lab
from support.scenarios.world import (
    k3s,
)

AGENT, SERVER = "k3s-vm-pve3", "k3s-vm-pve1"
PHOTO = "/var/lib/rancher/k3s/storage/pvc-1/photo"


def with_photo(lab: Lab, name: str) -> None:
    lab.fault("pod-on", node=name, kind="local-path")
    lab.shell(name, f"mkdir -p {PHOTO.rpartition('/')[0]}; echo mine > {PHOTO}")


def member(lab: Lab, name: str) -> tuple[Any, ...]:
    """Return the VM's identity: its Node, the etcd members, its host key and its data."""
    cluster, files = k3s(lab), lab.shell(name, f"cat {PHOTO} /etc/ssh/ssh_host_ed25519_key.pub")
    return cluster["nodes"][name]["uid"], cluster["members"], files
