"""Helpers that inject a problem into the emulator before a run."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path

from pvelab.lab import Lab
from support.scenarios.world import twin

EVERY = ["pve1", "pve2", "pve3"]
ONLY_PVE2 = {"NODE_ENABLED_1": "0", "NODE_ENABLED_3": "0"}
TWO_SERVERS = "two servers"
Settings = Mapping[str, str | None]


@dataclass(frozen=True)
class Fault:
    """A problem, and the finding that doctor should report: location, severity, text and part of the fix."""

    name: str
    plant: Callable[[Lab], object]
    nodes: list[str]
    what: str
    cure: str
    settings: Settings = field(default_factory=dict)
    severity: str = "error"

    def settings_in(self, lab: Lab) -> Settings:
        """Return the settings for this problem, once the emulator's addresses are known."""
        addresses = f"{lab.network.outside(1)}, {lab.network.outside(90)}"
        return {key: addresses if value == TWO_SERVERS else value for key, value in self.settings.items()}


def broken(name: str, **options: object) -> Callable[[Lab], object]:
    return lambda lab: lab.fault(name, **options)


def typed(node: str, command: str) -> Callable[[Lab], object]:
    """Inject a problem by running a command as root on a node."""
    return lambda lab: lab.shell(node, command)


def nothing(_: Lab) -> None:
    """Inject no fault, because the problem is in the settings."""


def unknown_host_key(lab: Lab) -> None:
    """Make the host key of pve2 unknown to this machine."""
    path = Path(lab.env["SSH_KNOWN_HOSTS"])
    lines = path.read_text().splitlines(keepends=True)
    path.write_text("".join(line for line in lines if "pve2" not in line and lab.network.node(2) not in line))


def other_cluster(lab: Lab) -> None:
    """Start a second cluster, and trust the host key of its server."""
    lab.fault("other-cluster")
    path, key = Path(lab.env["SSH_KNOWN_HOSTS"]), lab.shell("k3s-other", "cat /etc/ssh/ssh_host_ed25519_key.pub")
    path.write_text(f"{path.read_text()}\n[{lab.network.outside(90)}]:{lab.env['VM_SSH_PORT']} {key}")


def twins(lab: Lab) -> None:
    for vmid in (150, 151):
        twin(lab, vmid, "pve2", "k3s-vm-pve2")
