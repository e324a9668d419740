"""Tracks an unfinished `restore` in the journal, so that the command can resume and other runs change nothing.

A restore writes one RESTORING entry, then a STEP entry for each step on a VM, and a RESTORED entry at its end.
"""

from collections.abc import Mapping, Sequence
from enum import Enum
from typing import NamedTuple

from homelab.model import VmConfig, VmFacts
from homelab.model.settings import Role
from homelab.state.journal import RESTORED, RESTORING, Journal, JournalEntry, find_unended_entry

STEP = "restore-step"
START_S = 120
"""How long Proxmox may take to start a VM after RestoreStep.TAKEN was recorded."""
ROUNDING_S = 5
"""The tolerance for a boot time. It is computed from the uptime, so it is late by the time that reading takes."""
RECENT_S = 1800
"""A server that the restore started may be reset for this long. After that, it may hold new data."""


class RestoreStep(Enum):
    """The steps that a restore performs on a VM, in order."""

    MAKING = "making"
    """The VM is about to be created."""
    TAKEN = "taken"
    """The restore may have started the VM."""
    PREPARED = "prepared"
    """k3s is stopped and cannot start, and missing volumes are blocked."""
    LOADED = "loaded"
    """The VM has the cluster's database."""
    RUNNING = "running"
    """The VM runs the cluster, and other VMs may have joined it."""


class VmRestoreState(NamedTuple):
    """The last restore step that is still valid for a running VM."""

    step: RestoreStep
    may_run_k3s: bool
    """If a k3s server is running in the VM, this restore started it."""


def find_unfinished_backup(journal: Journal) -> str:
    """Return the path of the backup whose restore is unfinished, or an empty string."""
    return str(find_unended_entry(journal, RESTORING, RESTORED).get("file", ""))


def list_options(journal: Journal) -> list[str]:
    """Return the options that the command needs again to resume the latest restore, quoted for a shell."""
    return list(map(str, (journal.latest((RESTORING,)) or {}).get("options", ())))


def record_restore_end(journal: Journal) -> None:
    """Record that the restore is complete or was abandoned."""
    if find_unfinished_backup(journal):
        journal.note(RESTORED)


class RestoreProgress(NamedTuple):
    """The steps that were recorded since the last restore ended."""

    journal: Journal
    backup: str
    """The SHA-256 of the database that is being restored."""

    @property
    def is_begun(self) -> bool:
        """True if the unfinished restore uses this backup."""
        return find_unended_entry(self.journal, RESTORING, RESTORED).get("backup") == self.backup

    def begin(self, file: str, options: Sequence[str] = ()) -> None:
        """Record that the restore of this file has begun, with the options that are needed to resume it."""
        self.journal.note(RESTORING, file=file, backup=self.backup, options=list(options))

    def note(self, step: RestoreStep, name: str, config: VmConfig | None = None, **details: object) -> None:
        """Record a step for the VM with this name. `config` is the VM's configuration, if the VM exists."""
        self.journal.note(STEP, step=step.value, name=name, disks=_disks_id(config), backup=self.backup, **details)

    def has_done(self, step: RestoreStep, name: str, config: VmConfig | None = None) -> bool:
        """Return whether the step was performed on this same VM, with any backup."""
        return self._latest(step, name=name, disks=_disks_id(config)) is not None

    def state_since_boot(self, name: str, vm: VmFacts) -> VmRestoreState | None:
        """Return what the restore has done to the VM since it last booted; None if nothing, or if the VM is off.

        Earlier steps do not count, because the cluster may have been restored from another machine since. `vm` must
        have been read just now.
        """
        if not vm.is_running:
            return None
        booted_at = self.journal.now - vm.status.uptime_s
        this_vm = {"name": name, "disks": _disks_id(vm.config)}

        last_change = self._latest(RestoreStep.PREPARED, RestoreStep.LOADED, **this_vm)
        if last_change and last_change["at"] >= booted_at:
            return self._state_after_change(last_change)

        # The restore has changed nothing in this boot, but it may have started the VM or found it running.
        last_step = self._latest(RestoreStep.TAKEN, RestoreStep.PREPARED, RestoreStep.LOADED, **this_vm)
        if last_step and last_step["step"] == RestoreStep.TAKEN.value and _explains_boot(last_step, booted_at):
            # A VM that already has k3s starts it when it boots.
            return VmRestoreState(RestoreStep.TAKEN, may_run_k3s=self._is_recent(last_step))
        return None

    def _state_after_change(self, entry: JournalEntry) -> VmRestoreState:
        """Return the state of a VM that was prepared or loaded.

        With another backup, that has to be done again, so the VM only counts as TAKEN.
        """
        step = RestoreStep(entry["step"])
        is_loaded = step is RestoreStep.LOADED
        if entry.get("backup") == self.backup:
            return VmRestoreState(step, may_run_k3s=is_loaded)
        return VmRestoreState(RestoreStep.TAKEN, may_run_k3s=is_loaded and self._is_recent(entry))

    def _is_recent(self, entry: JournalEntry) -> bool:
        return bool(self.journal.now - entry["at"] < RECENT_S)

    def blocked_paths(self, name: str) -> tuple[str, ...]:
        """Return the directories of the volumes that were missing from the VM."""
        return tuple((self._latest(RestoreStep.PREPARED, name=name) or {}).get("blocked", ()))

    @property
    def server_address(self) -> str:
        """The address of the restored cluster, or empty until it is running."""
        return str((self._latest(RestoreStep.RUNNING) or {}).get("address", ""))

    @property
    def roles(self) -> Mapping[str, Role] | None:
        """The roles in which VMs join the running cluster, by VM name. None if an earlier version started it."""
        roles = (self._latest(RestoreStep.RUNNING) or {}).get("roles")
        return None if roles is None else {name: Role(role) for name, role in roles.items()}

    def _latest(self, *steps: RestoreStep, **fields: str) -> JournalEntry | None:
        """Return the newest entry for one of these steps that has these fields, unless a restore has ended since."""
        step_names = [step.value for step in steps]

        def is_match_or_end(entry: JournalEntry) -> bool:
            if entry["event"] == RESTORED:
                return True
            return entry.get("step") in step_names and all(entry.get(key) == value for key, value in fields.items())

        entry = self.journal.latest((STEP, RESTORED), is_match_or_end)
        return entry if entry and entry["event"] == STEP else None


def _explains_boot(taken: JournalEntry, booted_at: float) -> bool:
    """Return whether the VM's present boot is the one that the restore found or caused, and not a later one.

    `taken` is the entry of RestoreStep.TAKEN, which says whether the VM was already running.
    """
    allowance_s = ROUNDING_S if taken.get("is_running") else START_S
    return bool(booted_at <= taken["at"] + allowance_s)


def _disks_id(config: VmConfig | None) -> str:
    """Return an ID that changes when the VM is recreated or restored from a Proxmox backup."""
    return f"{config.uuid} {config.generation}" if config else ""
