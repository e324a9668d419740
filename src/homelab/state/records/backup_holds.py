"""Records the losses of apps' data that a run has seen, and the archives that homelab has protected because of them."""

from enum import Enum
from typing import NamedTuple

from homelab.model import VolumeRow
from homelab.state.journal import Journal, find_unended_entry

LOSS_SEEN = "data-loss-seen"
HELD = "volume-backup-held"
RELEASED = "volume-backup-released"
DIRECTORY_GONE = "volume-directory-gone"
DIRECTORY_BACK = "volume-directory-back"


class Cause(Enum):
    """How a VM has lost data. The values are stored."""

    DELETED_DIRECTORY = "deleted-directory"
    K3S_INSTALLED_ANEW = "k3s-installed-anew"
    MOSTLY_CHANGED = "mostly-changed"


class Loss(NamedTuple):
    """A loss, and a time before which the archives do not have it yet."""

    cause: Cause
    at: float


class Hold(NamedTuple):
    """An archive that homelab has protected."""

    cause: Cause
    host: str
    volume: str


def record_loss(journal: Journal, vm_name: str, cause: Cause, at: float) -> None:
    """An earlier loss that is still unhandled takes precedence, because its last good archive is older."""
    if find_unhandled_loss(journal, vm_name) is None:
        journal.note(LOSS_SEEN, vm=vm_name, cause=cause.value, lost_at=at)


def record_directories(journal: Journal, vm_name: str, *, is_one_gone: bool) -> None:
    """Record whether a pod waits for a deleted directory of the VM. That is one loss, however long it waits."""
    was_one_gone = bool(find_unended_entry(journal, DIRECTORY_GONE, DIRECTORY_BACK, vm=vm_name))
    if is_one_gone and not was_one_gone:
        record_loss(journal, vm_name, Cause.DELETED_DIRECTORY, journal.now)
        journal.note(DIRECTORY_GONE, vm=vm_name)
    elif was_one_gone and not is_one_gone:
        journal.note(DIRECTORY_BACK, vm=vm_name)


def find_unhandled_loss(journal: Journal, vm_name: str) -> Loss | None:
    entry = find_unended_entry(journal, LOSS_SEEN, HELD, vm=vm_name)
    return Loss(Cause(entry["cause"]), float(entry["lost_at"])) if entry else None


def record_hold(journal: Journal, vm_name: str, cause: Cause, archive: VolumeRow | None) -> None:
    """Record that the loss is handled, and which archive is protected, if the VM had one."""
    place = {"host": archive.host, "volume": archive.volume} if archive else {}
    journal.note(HELD, vm=vm_name, cause=cause.value, **place)


def record_release(journal: Journal, vm_name: str, hold: Hold) -> None:
    journal.note(RELEASED, vm=vm_name, volume=hold.volume)


def list_holds(journal: Journal, vm_name: str) -> list[Hold]:
    """Return the VM's protected archives that no run has seen released, oldest first."""
    holds: dict[str, Hold] = {}
    for entry in journal.select((HELD, RELEASED), vm_name):
        volume = str(entry.get("volume", ""))
        if entry["event"] == RELEASED:
            holds.pop(volume, None)
        elif volume:
            holds[volume] = Hold(Cause(entry["cause"]), str(entry["host"]), volume)
    return list(holds.values())
