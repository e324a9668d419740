"""Archives and places, for the tests of the pure decisions about them. Sizes are in GiB, and times in days."""

from homelab.model import GIB
from homelab.model.archive import Archive
from homelab.volume_backups.places import FolderPlace, StorePlace
from unit.backup_home import storage
from unit.builders import DAY_S

JANUARY_1 = 1_798_761_600
"""A Friday in 2027, which is day 1."""


def time_of(day):
    return JANUARY_1 + round((day - 1) * DAY_S)


def history(*days, name="", gib=10, protected=()):
    """Return one VM's archives, newest first. Each is named after its day."""
    return [Archive(f"{name}{day}", "", 1, name, time_of(day), gib * GIB, day in protected) for day in days][::-1]


def names_of(archives):
    return [archive.volume for archive in archives]


def days_of(archives):
    return [float(archive.volume) for archive in archives]


def folder(name="f", *, free=60, size=100, archives=(), **fields):
    state = storage(name, "dir", "backup", free, size)
    return FolderPlace(state, "", [state], size * GIB, free * GIB, archives=archives, **fields)


def store(archives=(), *, name="store", used=0, free=300, size=400, exists=True, holds_guests=True):
    pool = storage("pool", "lvmthin", "images", free, size)
    volume = storage(name, "dir", "backup", 500 - used, 500)._replace(is_active=exists)
    return StorePlace(volume, "", [pool], size * GIB, free * GIB, holds_guests, archives)
