"""What the user has changed on a VM's OS disk."""

from enum import Enum
from typing import NamedTuple

SCAN_VERSION = 3
"""Only a scan of at least this version proves that a disk holds nothing unique.

Version 1 missed directories that were moved, and what services wrote during the shutdown. Version 2 missed the keys
that the setup of the OS had generated.
"""
CONTAINER_STORAGE = ("/var/lib/docker", "/var/lib/containers")


class OsChangeKind(Enum):
    """The kind of a change. The values are the strings that the scan writes."""

    PACKAGE = "package"
    SNAP = "snap"
    ACCOUNT = "account"
    ENABLED_UNIT = "enabled unit"
    DISABLED_UNIT = "disabled unit"
    MASKED_UNIT = "masked unit"
    MOUNT = "mount"
    SETUP = "changes made"
    DELETED_FILE = "deleted file"
    FILE = "file"
    """A file that was added or edited, or a directory that contains such files."""


class OsChange(NamedTuple):
    """Something on the OS disk that a rebuild does not preserve."""

    kind: OsChangeKind
    name: str

    @property
    def is_customization(self) -> bool:
        """False for unrecognized files below /var/lib, which are often state that Ubuntu itself generates."""
        is_state = self.kind is OsChangeKind.FILE and self.name.startswith("/var/lib/")
        top_directory = "/".join(self.name.split("/")[:4])  # such as /var/lib/docker
        return not is_state or top_directory in CONTAINER_STORAGE


class OsScan(NamedTuple):
    """The result of a complete scan of an OS disk. Where there is none, the changes are unknown."""

    scanned_at: float
    """Unix time, by the VM's clock."""
    changes: tuple[OsChange, ...] = ()
    too_large: tuple[str, ...] = ()
    """The parts of /home that exceed the limits for its copy."""
    has_home_files: bool = False
    archived_files: int = 0
    """How many small files of `changes`, and from the setup of the OS, are in an archive on the data disk."""
    may_have_covered_files: bool = False
    """A mount may hide files on the disk, which the scan cannot see."""
    is_cached: bool = False
    """The VM could not be scanned now, so this is an earlier result."""
    version: int = SCAN_VERSION

    @property
    def is_empty(self) -> bool:
        """True if a rebuild preserves everything that the user has put on the disk."""
        return not (self.changes or self.too_large)

    @property
    def is_customized(self) -> bool:
        """True if only an explicit request may replace this OS."""
        return bool(self.too_large) or any(change.is_customization for change in self.changes)
