"""The scenarios of the crash and fault tests, each with an initial state and a command that is repeated."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any

from crash import home_data, setup_script
from crash.arena import LED_ELSEWHERE, Arena
from crash.disasters import Disaster, strike
from crash.processes import Ended
from support.scenarios.one_host import ONE_HOST
from support.scenarios.releases import OLD, OLD_NEXT_MINOR, PATCH
from support.scenarios.saved_home import save_vms

WIRES = ("api", "ssh")
AGENT_NODE, AGENT_VMID, AGENT = "pve3", "102", "k3s-vm-pve3"
FILE = "FILE"
"""In a command, it stands for the newest backup."""
ONE_DISK = {"disks": 1}
"""VMs of earlier versions, which get a data disk before they are rebuilt."""


@dataclass(frozen=True, slots=True)
class Story:
    """A scenario: a seed, the faults during the first run, a command, and the exit code of repeating it.

    `command` replaces the plain run. `first` is a command that has succeeded earlier, and `typed` is what the user then
    ran on pve3. `data_on` is the VM with user files. `saved` lists the nodes whose VMs are restored from Proxmox
    backups after the faults, and are not started.

    With `keeps_macs`, the rebuilt VM has run before, so it must keep its MAC addresses. With `lasts`, the faults
    persist through the first repetition, which must lose nothing. With `works_once`, the command is refused after it
    has succeeded, and suggests a plain run. With `plain_run_follows`, a plain run comes between the kill and the
    repetition.
    """

    name: str
    seed: str
    options: Mapping[str, object] = field(default_factory=dict)
    settings: Mapping[str, str | None] = field(default_factory=dict)
    faults: tuple[tuple[str, Mapping[str, Any]], ...] = ()
    is_deletion: bool = False
    command: str = ""
    ends_in: tuple[int, ...] = (0,)
    keeps_macs: bool = True
    lasts: bool = False
    first: str = ""
    typed: str = ""
    saved: tuple[str, ...] = ()
    data_on: str = ""
    works_once: bool = False
    plain_run_follows: bool = False
    has_changed_script: bool = False
    disaster: Disaster | None = None
    """It replaces the seed. The command is then only used if a plain run fails, which suggests it."""

    def begin(self, arena: Arena) -> None:
        """Set up the initial state."""
        if self.disaster:
            strike(arena, self.disaster)
            return
        arena.begin(self.seed, self.options)
        if self.data_on:
            home_data.plant(arena.lab, self.data_on)
        if self.has_changed_script:
            setup_script.build_edit_and_change(arena)
        if self.first:
            assert arena.homelab(*self.first.split()).exit_code == 0
        if self.typed:
            arena.lab.shell("pve3", self.typed)
        bring_back = save_vms(arena.lab, *self.saved)
        for name, options in self.faults:
            arena.fault(name, **options)
        bring_back()

    def run(self, arena: Arena, via: str) -> Ended:
        """Run the scenario's command."""
        if self.is_deletion:
            return arena.delete(AGENT_NODE, AGENT_VMID, "--yes", "--via", via, **self.settings)
        if self.disaster and (plain := arena.homelab("--via", via)).exit_code not in (1, 3):
            return plain
        words = [str(max(arena.backups())) if word == FILE else word for word in self.command.split()]
        if self.has_changed_script:
            words = setup_script.rebuild_arguments(arena.lab)
        ended = arena.homelab(*words, "--via", via, **self.settings)
        if self.works_once and ended.exit_code == 1:
            return arena.homelab("--via", via, **self.settings)
        return ended


def _fault(name: str, **options: object) -> tuple[tuple[str, Mapping[str, Any]], ...]:
    return ((name, options),)


NO_BUS = "org.freedesktop.DBus.Error.FileNotFound: Failed to connect to socket /run/dbus/system_bus_socket"
NO_KVM = {"text": "start failed: QEMU exited with code 1", "log": "kvm: CPU model 'host' requires KVM or HVF"}
"""Two reasons why a host starts no VM, in the words of its tasks."""
DAMAGED = _fault("on", do="error", command="du -sxB1", status=1, text="du: Input/output error")
"""The k3s data of a single-disk VM cannot be preserved. If data loss is allowed, it joins as a new node."""
NO_BOOT = (*_fault("pod-on", node="k3s-vm-pve3", kind="local-path"), *_fault("broken-system", vm="k3s-vm-pve3"))
"""The VM has a volume and its OS no longer boots, so the new OS reads the old disk."""
STOP_FIRST_VM = "pvesh create /nodes/pve1/qemu/100/status/stop"
_RESTORE = Story(
    "restore",
    "self-founded",
    first="backup",
    faults=_fault("burnt-down"),
    command=f"restore {FILE} --yes",
    works_once=True,
)
_RENEW = Story(
    "renew",
    "healthy",
    settings=dict.fromkeys(("NODE_ENABLED_1", "NODE_ENABLED_2"), "0"),
    command="renew",
    faults=_fault("image-renewed", days=30),
    lasts=True,
)
"""A VM with user files on its OS disk keeps that disk, and gets package updates."""

_ALL = (
    Story("stuck", "stopped"),
    Story("stuck-server", "stopped-server"),
    Story("stuck-one-disk", "stopped", ONE_DISK),
    Story("stuck-server-one-disk", "stopped-server", ONE_DISK),
    Story("setup-script", "healthy", settings=setup_script.SETTINGS, typed="qm shutdown 102", has_changed_script=True),
    Story("folders", "healthy", typed="qm stop 102", data_on=AGENT),
    Story("folders-one-disk", "healthy", ONE_DISK, typed="qm stop 102", data_on=AGENT),
    Story("old-disk", "healthy", ONE_DISK, typed="qm stop 102", faults=NO_BOOT, lasts=True, data_on=AGENT),
    Story("only-server", "self-founded", {"servers": 1}, first="--quiet", typed=STOP_FIRST_VM, data_on="k3s-vm-pve1"),
    Story("new-agent", "stopped", ONE_DISK, faults=DAMAGED, command="--allow-data-loss pve3", lasts=True),
    Story("new-server", "stopped-server", ONE_DISK, faults=DAMAGED, command="--allow-data-loss pve1", lasts=True),
    Story("fresh", "fresh"),
    Story("paused", "paused"),
    Story("power-cut", "power-cut"),
    Story("new-node", "healthy", {"without": "pve3"}),
    Story("half-built", "half-built", keeps_macs=False),
    Story("delete", "healthy", is_deletion=True, ends_in=(0, 3)),
    Story("data-disk", "healthy", ONE_DISK, command="data-disk k3s-vm-pve3"),
    Story("prune", "healthy", first="renew k3s-vm-pve3", command="prune --yes"),
    Story("same-member", "healthy", ONE_DISK, first="data-disk k3s-vm-pve3", typed="qm stop 102"),
    _RENEW,
    replace(_RENEW, name="renew-packages", data_on=AGENT),
    Story("resize", "healthy", settings={"VM_MEMORY_3": "3G"}, command=f"restart {AGENT}", plain_run_follows=True),
    Story("stop", "healthy", command=f"stop {AGENT}", plain_run_follows=True),
    Story("start", "healthy", first=f"stop {AGENT}", command=f"start {AGENT}", plain_run_follows=True),
    Story(
        "move",
        "self-founded",
        first=f"rebuild {AGENT} --yes",
        typed="pvesm set local --content backup,images,import,iso",
        data_on=AGENT,
        command=f"move {AGENT} pve1 --yes",
        plain_run_follows=True,
    ),
    Story("upgrade", "healthy", {"k3s_version": OLD}, command=f"upgrade --to {OLD_NEXT_MINOR} --yes"),
    Story("rollback", "healthy", first=f"upgrade --to {PATCH} --yes", command="restore --rollback --yes"),
    Story("rejoin", "", disaster=Disaster(3, "deleted", (1,))),
    Story("rejoin-restored", "", disaster=Disaster(3, "nightly", (1,), is_started=False), command="--replace pve1"),
    Story(
        "from-server",
        "",
        disaster=Disaster(3, "nightly", (1, 2, 3), is_started=False),
        command="restore --rollback --from-server --yes",
    ),
    Story("k3s-args", "self-founded", settings={"K3S_SERVER_ARGS": "--disable traefik"}, command="--yes"),
    Story("create-cluster", "bare", command="create-cluster"),
    Story("create-cluster-one-host", "bare", settings=ONE_HOST, command="create-cluster"),
    Story("backup", "healthy", command="backup"),
    Story("backup-sqlite", "fresh", {"datastore": "sqlite"}, command="backup"),
    _RESTORE,
    replace(_RESTORE, name="restore-saved-vms", saved=("pve1", "pve2", "pve3")),
    Story("join-fails", "fresh", faults=_fault("join-fails", how="token-unreadable")),
    Story("no-join", "fresh", settings={"K3S_EXISTING_NODE_IP": None}),
    Story("bridge-missing", "fresh", faults=_fault("bridge-missing", node="pve3")),
    Story("node-down", "fresh", faults=_fault("node-down", node="pve3")),
    Story("node-join-fails", "fresh", faults=_fault("join-fails", how="k3s-crash", vm="k3s-vm-pve3")),
    Story("no-bus", "stopped", faults=_fault("task-fails", kind="qmstart", node="pve3", text=NO_BUS), lasts=True),
    Story("no-kvm", "stopped", faults=_fault("task-fails", kind="qmstart", node="pve3", **NO_KVM), lasts=True),
    Story("led-elsewhere", "stopped", faults=_fault(LED_ELSEWHERE), lasts=True),
)
STORIES = {story.name: story for story in _ALL}
