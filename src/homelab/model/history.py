"""What earlier runs recorded about the VMs."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from homelab.model.proxmox import NOTHING, property_string

DAY_S = 86_400
DAILY_S = DAY_S - 1800
"""What happens once a day may come a little earlier than the day before."""


class CarriedOver(NamedTuple):
    """What a new VM takes over from the one before it, which is deleted.

    `uuid` and `volumes` are those of the old VM; `kept` are config values to copy. `is_unfinished`: it never ran, so
    this does not count as replacement.
    """

    vmid: int
    uuid: str = ""
    macs: Mapping[str, str] = NOTHING
    kept: Mapping[str, str] = NOTHING
    tags: frozenset[str] = frozenset()
    pool: str = ""
    volumes: tuple[str, ...] = ()
    is_unfinished: bool = False


class FormerNode(NamedTuple):
    """The Node in k3s that a VM had: its role tag, and the labels (key=value) and taints that people gave it."""

    role: str = ""
    labels: tuple[str, ...] = ()
    taints: tuple[str, ...] = ()


class Creation(NamedTuple):
    """A VM whose creation was begun. `found` are the disks with its VMID that `storage` had before; None if unknown."""

    node: str
    vmid: int
    storage: str
    found: tuple[str, ...] | None = ()


class KnownImage(NamedTuple):
    """The image that a VM was created from. `sha256` may be only its first digits; `published_at` is Unix time."""

    sha256: str
    published_at: float | None = None


class OldSystem(NamedTuple):
    """The disk of a system that a VM had before, kept in the VM as an unused disk.

    `size` is such as 32G. `image` is what it was made from, if that is known.
    """

    volume: str
    size: str
    replaced_at: float
    image: KnownImage | None = None
    setup_script: str = ""
    """See VmRecord.setup_script."""


class DataDisk(NamedTuple):
    """The disk that holds a VM's k3s data, as its notes name it. `since` is Unix time.

    `generation` is the VM's vmgenid of that time, which Proxmox renews when it restores the VM from a backup or rolls
    it back to a snapshot; empty if it had none.
    """

    volume: str
    since: float
    generation: str = ""


class Rebuild(NamedTuple):
    """A rebuild that is going on, with what the VM was before it.

    `drive` is the key of its system disk, such as scsi0, and `disk` its text in the VM's config. `is_new`: the VM gets
    a new system, made from `image` if that is known; else one that it had before. `settings` are the values that the
    rebuild changes; None: there was none. `boot_id` is that of the VM's Node in k3s, by which it can be told from the
    Node of the new system; empty if it had none. `is_lost`: the old disk was gone from its storage, so that the new one
    may have its name. `generation` is the VM's vmgenid, as in DataDisk; empty if unknown.
    `host_key` is that of the old system, if known: the new one gets it from the data disk. `copies_data`: the VM
    has had one disk, and its new system copies the k3s data from that to a data disk. `copies_folders`: it has a data
    disk, and its new system has yet to copy folders of pods, /home and the mounts there.
    """

    at: float
    drive: str
    disk: str
    was_running: bool
    is_new: bool = True
    boot_id: str = ""
    settings: Mapping[str, str | None] = {}
    image: KnownImage | None = None
    is_lost: bool = False
    generation: str = ""
    host_key: str = ""
    copies_data: bool = False
    copies_folders: bool = False
    setup_script: str = ""
    """What becomes VmRecord.setup_script when the rebuild is finished."""

    @property
    def reads_old_disk(self) -> bool:
        return self.copies_data or self.copies_folders

    @property
    def volume(self) -> str:
        """The old system disk."""
        return property_string(self.disk).get("", "")

    @property
    def old_system(self) -> OldSystem:
        volume = "none" if self.is_lost else self.volume
        return OldSystem(volume, property_string(self.disk).get("size", "?"), self.at)


@dataclass(frozen=True, slots=True)
class Past:
    """What earlier runs recorded about a node's VM. Times are Unix seconds of this machine.

    `unattended_start_at`: a --cron run found it down and started it. `replacing`: the VM that is deleted for another
    one, which is not finished. `rebuild`: one that is not finished. `image`: what the present system was made from.
    `role`: the role tag for the Node that it had before. `claimed_by`: which run on another machine is creating the VM,
    and until when. `has_cordoned`: homelab has cordoned its Node, and not uncordoned it. `config_not_started`: the
    digest of the configuration with which it last failed to start. `data_disk`: the disk on which its k3s data was last
    seen. `is_due`: a run has begun to move that data, to give the VM a new system then. `now`: when this was read.
    """

    replaced_at: float | None = None
    unattended_start_at: float | None = None
    replacing: CarriedOver | None = None
    rebuild: Rebuild | None = None
    claimed_by: str = ""
    image: KnownImage | None = None
    role: str = ""
    has_cordoned: bool = False
    config_not_started: str = ""
    data_disk: DataDisk | None = None
    is_due: bool = False
    now: float = field(default=0.0, compare=False)

    @property
    def was_replaced_recently(self) -> bool:
        """Within 24 h. A time in the future (the clock was set back) counts, so that nothing is deleted."""
        return self.replaced_at is not None and self.now - self.replaced_at < DAY_S

    @property
    def had_unattended_start(self) -> bool:
        """Within 24 h, with no replacement since. A time in the future does not count, so that nothing is deleted."""
        if self.unattended_start_at is None or (
            self.replaced_at is not None and self.replaced_at > self.unattended_start_at
        ):
            return False
        return 0 <= self.now - self.unattended_start_at < DAILY_S
