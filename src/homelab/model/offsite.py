"""What the off-site repository has, and how the last upload has gone."""

from collections.abc import Sequence
from typing import NamedTuple

from homelab.model.history import DAY_S

CLAIM = "homelab-claim"
HOST = "off-site"
"""Takes the place of a host's name for an archive in the repository."""
VOLUME_PREFIX = "homelab-offsite:backup/"
"""Makes a volume ID of the name of such an archive. Proxmox has no such storage."""


class Copy(NamedTuple):
    """A snapshot with one file: an archive, a backup of the cluster's state, the settings or a claim."""

    id: str
    name: str
    writer: str
    """`homelab-CLUSTER-INSTALLATION`, with the IDs of the k3s cluster and of the Proxmox that has sent it."""
    saved_at: int
    """When the file was made, in Unix seconds."""
    size_bytes: int = 0
    label: str = ""
    """An archive's has the configuration of its VM, and a claim's the public half of the key in its file."""
    is_damaged: bool = False

    @property
    def cluster_id(self) -> str:
        return self.writer.removeprefix("homelab-").partition("-")[0]

    @property
    def installation(self) -> str:
        return self.writer.rpartition("-")[2]


class Contents(NamedTuple):
    """homelab's snapshots in the repository, oldest first, as one Proxmox installation has listed them."""

    installation: str = ""
    copies: Sequence[Copy] = ()

    @property
    def claims(self) -> list[Copy]:
        """Only the writer of the last one may send."""
        return [copy for copy in self.copies if copy.name == CLAIM]

    @property
    def whole(self) -> list[Copy]:
        return [copy for copy in self.copies if not copy.is_damaged]

    @property
    def is_claimed_elsewhere(self) -> bool:
        return bool(self.claims) and self.claims[-1].installation != self.installation


class SendState(NamedTuple):
    """What the uploads have noted on the schedule's host. Times are in Unix seconds, and 0 means never."""

    contents: Contents = Contents()
    listed_at: float = 0
    is_sending: bool = False
    ordered: Sequence[str] = ()
    """The names of the files that the last upload was to send, unless the repository had them."""
    error: str = ""
    is_taken_over: bool = False
    failed_at: float = 0
    failing_since: float = 0
    checked_at: float = 0
    check_error: str = ""
    """Why the weekly check or the pruning after it has failed."""
    damaged_at: float = 0
    is_unrepaired: bool = False
    """It is not known yet which copies that damage affects."""
    stored_bytes: int = 0

    def is_current(self, now: float) -> bool:
        """Return False if no upload has had a result for two days, as on a host that the schedule has just moved to."""
        return now - max(self.listed_at, self.failed_at) < 2 * DAY_S


def is_offsite(volume: str) -> bool:
    return volume.startswith(VOLUME_PREFIX)


def name_copy(volume: str) -> str:
    """Return the name that the archive with this volume ID has in the repository, where it is unpacked."""
    return volume.rpartition("/")[2].removesuffix(".zst")
