"""What the journal says of a `restore` that has not ended, so that the same command goes on and runs do nothing."""

from __future__ import annotations

from enum import Enum
from typing import NamedTuple

from homelab.model import VmConfig, VmFacts
from homelab.state.journal import RESTORED, RESTORING, Entry, Journal

STEP = "restore-step"
START_S = 120
"""How long Proxmox may take to start a VM after Step.TAKEN was noted."""
ROUNDING_S = 5
"""A boot time computed from the uptime is late by the time that reading the VM takes."""
RECENT_S = 1800
"""A server that the restore started may be reset for this long. After that, it may hold new data."""


class Step(Enum):
    """What a restore has done to a VM, in this order.

    MAKING: it is about to be made. TAKEN: the restore may have started it. PREPARED: no k3s runs or starts in it, and
    missing volumes are blocked. LOADED: it has the cluster's database. RUNNING: it runs the cluster, which others may
    have joined.
    """

    MAKING = "making"
    TAKEN = "taken"
    PREPARED = "prepared"
    LOADED = "loaded"
    RUNNING = "running"


class Hold(NamedTuple):
    """The last step that still holds for a running VM. `may_run_k3s`: a server there was started by this restore."""

    step: Step
    may_run_k3s: bool


def unfinished_file(journal: Journal) -> str:
    """The path of the backup whose restore has begun and not ended; empty if there is none."""
    entry = journal.latest((RESTORING, RESTORED))
    return str(entry.get("file", "")) if entry and entry["event"] == RESTORING else ""


def end(journal: Journal) -> None:
    """Note that the restore is complete, or was given up."""
    if unfinished_file(journal):
        journal.note(RESTORED)


class Progress(NamedTuple):
    """The steps since the last restore ended. `backup` is the SHA-256 of the database that is being restored."""

    journal: Journal
    backup: str

    @property
    def is_begun(self) -> bool:
        """Is it this backup whose restore has not ended?"""
        entry = self.journal.latest((RESTORING, RESTORED))
        return entry is not None and entry.get("backup") == self.backup

    def begin(self, file: str) -> None:
        self.journal.note(RESTORING, file=file, backup=self.backup)

    def note(self, step: Step, name: str, config: VmConfig | None = None, **details: object) -> None:
        """`config` is that of the VM with this name, if there is one."""
        self.journal.note(STEP, step=step.value, name=name, disks=_disks(config), backup=self.backup, **details)

    def has_done(self, step: Step, name: str, config: VmConfig | None = None) -> bool:
        """Was the step done to this very VM, with whichever backup?"""
        return self._latest(step, name=name, disks=_disks(config)) is not None

    def hold_on(self, name: str, vm: VmFacts) -> Hold | None:
        """Return what the restore has done to the VM since it last booted; None if nothing, or if the VM is off.

        Earlier steps do not count, because the cluster may have been restored from another machine since. `vm` must
        have been read just now.
        """
        if not vm.is_running:
            return None
        booted_at = self.journal.now - vm.status.uptime_s
        changed = self._latest(Step.PREPARED, Step.LOADED, name=name, disks=_disks(vm.config))
        if changed and changed["at"] >= booted_at:
            step = Step(changed["step"])
            is_current = changed.get("backup") == self.backup
            may_run_k3s = step is Step.LOADED and (is_current or self._is_recent(changed))
            return Hold(step if is_current else Step.TAKEN, may_run_k3s)
        last = self._latest(Step.TAKEN, Step.PREPARED, Step.LOADED, name=name, disks=_disks(vm.config))
        if last is None or last["step"] != Step.TAKEN.value:
            return None
        booted_by = last["at"] + (ROUNDING_S if last.get("is_running") else START_S)
        if booted_at > booted_by:
            return None
        return Hold(Step.TAKEN, may_run_k3s=self._is_recent(last))  # an old VM starts its k3s when it boots

    def _is_recent(self, entry: Entry) -> bool:
        return bool(self.journal.now - entry["at"] < RECENT_S)

    def blocked_paths(self, name: str) -> tuple[str, ...]:
        """The folders of volumes that the VM lacked."""
        return tuple((self._latest(Step.PREPARED, name=name) or {}).get("blocked", ()))

    @property
    def server_address(self) -> str:
        """Where the restored cluster runs; empty until it does."""
        return str((self._latest(Step.RUNNING) or {}).get("address", ""))

    def _latest(self, *steps: Step, **fields: str) -> Entry | None:
        def fits(entry: Entry) -> bool:
            is_meant = entry.get("step") in [step.value for step in steps]
            return entry["event"] == RESTORED or (is_meant and all(entry.get(key) == fields[key] for key in fields))

        entry = self.journal.latest((STEP, RESTORED), fits)
        return entry if entry and entry["event"] == STEP else None


def _disks(config: VmConfig | None) -> str:
    """Changes when the VM is made anew, or comes back from one of Proxmox' backups."""
    return f"{config.uuid} {config.generation}" if config else ""
