"""Builds a run's context around a fake Proxmox."""

from pathlib import Path
from typing import Any, cast

from homelab.clients.proxmox.client import Proxmox
from homelab.clients.ssh.shell import SshPool
from homelab.context import Context
from homelab.context.cluster_lock import ClusterLock
from homelab.report import Report
from homelab.state.journal import Journal
from support.clock import SteppingClock
from unit.builders import CONFIG


def context(pve: object, **changes: Any) -> Context:
    """Return a context that neither reads nor stores any state."""
    clock = changes.pop("clock", None) or SteppingClock()
    pve = cast(Proxmox, pve)
    journal = Journal(Path("no-journal.jsonl"), clock, is_read_only=True)
    cluster_lock = ClusterLock(pve, clock, "", print, journal)
    usual = {"config": CONFIG, "shells": cast(SshPool, None), "report": Report(), "state_dir": Path("no-folder")}
    return Context(**usual | changes, pve=pve, clock=clock, journal=journal, cluster_lock=cluster_lock)
