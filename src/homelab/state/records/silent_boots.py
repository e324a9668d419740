"""The journal entries about a VM that the schedule has started or restarted, and that has not responded since."""

from homelab.model import VmFacts
from homelab.model.history import BootCause, SilentBoot
from homelab.state import vm_notes
from homelab.state.journal import Journal, JournalEntry, find_unended_entry
from homelab.state.records import hangs

BOOTED = "scheduled-boot"
ANSWERED = "boot-answered"
ANNOUNCED = "rebuild-announced"
WITHDRAWN = "rebuild-withdrawn"
BUSY = "boot-busy"
REBUILD_FAILED = "rebuild-failed"
BUSY_VALID_S = 1800
BOOT_TOLERANCE_S = 300
"""How far an entry may be from the start that it describes. A restart is recorded before the shutdown."""
UNNOTICED_S = 1800
"""How long a VM may have been silent before a run found it so. Its uptime does not show a reboot from inside."""


def read(journal: Journal, vm: VmFacts) -> SilentBoot:
    """Return what the schedule has tried since the VM last responded. `vm` must have been read a moment ago."""
    uuid = vm.config.uuid
    booted_at = journal.now - vm.status.uptime_s

    def find_boot(earliest: float, latest: float, *causes: BootCause) -> JournalEntry:
        """Return the newest boot with one of these causes in this period. It is empty if the VM has answered since."""

        def fits(entry: JournalEntry) -> bool:
            has_cause = any(entry.get("cause") == cause.value for cause in causes)
            return entry["event"] == ANSWERED or (has_cause and earliest <= entry["at"] <= latest)

        return find_unended_entry(journal, BOOTED, ANSWERED, fits=fits, uuid=uuid)

    # `present_boot` is empty unless the schedule has caused this boot. `failed_restart` may be an earlier boot.
    present_boot = find_boot(
        booted_at - BOOT_TOLERANCE_S, booted_at + BOOT_TOLERANCE_S, BootCause.START, BootCause.RESTART
    )
    failed_restart = find_boot(0, booted_at + BOOT_TOLERANCE_S, BootCause.RESTART)
    replaced_at = vm_notes.read(vm.config).replaced_at or 0
    busy_disks = find_unended_entry(journal, BUSY, BOOTED, ANSWERED, ANNOUNCED, uuid=uuid)
    failure = journal.latest((REBUILD_FAILED,), uuid=uuid) or {}
    is_of_latest_rebuild = bool(failure) and failure["at"] >= replaced_at

    return SilentBoot(
        cause=BootCause(present_boot["cause"]) if present_boot else BootCause.OTHER,
        booted_at=booted_at,
        follows_crash=present_boot.get("crashed") is True,
        has_failed_restart=bool(failed_restart),
        has_failed_rebuild=bool(failed_restart) and failed_restart["at"] < replaced_at < booted_at,
        rebuild_failure=str(failure.get("what", "")) if is_of_latest_rebuild else "",
        announced_at=find_unended_entry(journal, ANNOUNCED, WITHDRAWN, BOOTED, ANSWERED, uuid=uuid).get("at"),
        has_busy_disks=busy_disks.get("at", 0) > max(booted_at, journal.now - BUSY_VALID_S),
        silent_for_s=min(vm.status.uptime_s, hangs.read_history(journal, vm).hung_for_s + UNNOTICED_S),
    )


def record_boot(journal: Journal, vm: VmFacts, cause: BootCause, *, follows_crash: bool) -> None:
    journal.note(BOOTED, uuid=vm.config.uuid, cause=cause.value, crashed=follows_crash)


def record_resumed_restart(journal: Journal, vm: VmFacts) -> None:
    """Record that the VM was started now, if an interrupted run has shut it down for a scheduled restart."""
    entry = find_unended_entry(journal, BOOTED, ANSWERED, uuid=vm.config.uuid)
    if entry.get("cause") == BootCause.RESTART.value:
        record_boot(journal, vm, BootCause.RESTART, follows_crash=entry.get("crashed") is True)


def record_answer(journal: Journal, vm: VmFacts) -> None:
    """Record that the VM has shown a sign of life, so that no earlier start or restart counts against it."""
    if find_unended_entry(journal, BOOTED, ANSWERED, uuid=vm.config.uuid):
        journal.note(ANSWERED, uuid=vm.config.uuid)


def record_busy_disks(journal: Journal, vm: VmFacts) -> None:
    journal.note(BUSY, uuid=vm.config.uuid)


def record_rebuild_failure(journal: Journal, vm: VmFacts, what: str) -> None:
    """Record what has failed on a new OS that had accepted a login."""
    journal.note(REBUILD_FAILED, uuid=vm.config.uuid, what=what)


def record_announcement(journal: Journal, vm: VmFacts, *, is_valid: bool) -> None:
    """Record that a run has announced the VM's rebuild, or that the announcement no longer holds."""
    journal.note(ANNOUNCED if is_valid else WITHDRAWN, uuid=vm.config.uuid)
