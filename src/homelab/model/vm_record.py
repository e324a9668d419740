"""What homelab records on a VM itself, so that runs on any machine know it. state.notes reads and writes it."""

from __future__ import annotations

import re
from collections.abc import Collection
from typing import NamedTuple

from homelab.model.history import DAY_S, DataDisk, KnownImage, OldSystem, Rebuild
from homelab.model.proxmox import VmConfig

CLAIMED_S = 1800
"""How long other runs leave a VM alone that is being created; longer than that takes."""
NO_DISK = "none"
"""The volume of an old system whose disk is gone."""
HOURLY_JOB_VERSION = 1
"""The version of the job that saves user data in each VM. A run installs the job where an older one is recorded."""
DISK_NUMBER = re.compile(r"vm-\d+-disk-\d+")


class Claim(NamedTuple):
    """Says which run is creating a VM. Until the given Unix time no other run touches it."""

    owner: str
    until: float


class NotedKey(NamedTuple):
    """The SSH host key (type and base64 text) of the system with this VmRecord.system_id."""

    system: str
    key: str


class Due(NamedTuple):
    """Since this Unix time a VM runs only so that its k3s data can move. `generation` is as in DataDisk."""

    since: float
    generation: str


class HourlyJob(NamedTuple):
    """The version of the hourly job that is installed in the OS on this volume."""

    version: int
    volume: str


class VmRecord(NamedTuple):
    """A VM's tags and homelab's lines in its notes. To change them, replace fields and hand it to vm_notes.save.

    Times are Unix seconds. A line that is missing or cannot be read leaves its field at the default.
    """

    config: VmConfig
    """What the record was read from. It is saved only if the VM has not changed since."""
    tags: frozenset[str] = frozenset()
    claim: Claim | None = None
    """Protects a VM that is being created even if the run marker's pool could not be created."""

    cluster: str = ""
    """The KnownCluster.ca_hash of the k3s cluster that the VM has joined."""
    forgotten_cluster: str = ""
    """That of the cluster that runs on all machines are to forget. Only stored without `cluster`."""

    image: KnownImage | None = None
    """What the present system was made from."""
    setup_script: str = ""
    """The combined digest of the setup scripts that ran on the present OS; empty if none did."""
    refused_image: str = ""
    """The first digits of an image whose system failed, or was taken back: the VM is not renewed with it by itself."""
    updated_at: float | None = None
    """When the packages of the present system were updated."""
    noted_key: NotedKey | None = None
    """Stored once a login has worked. See `host_key`."""
    is_key_unseen: bool = False
    """homelab has not logged in to the VM yet, from any machine. Only stored without `noted_key`."""

    data_disk: DataDisk | None = None
    """The disk that holds the VM's data, and is never formatted again."""
    is_data_disk_new: bool = False
    """The data disk is known to be empty, and may be formatted. Only stored without `data_disk`."""
    is_disk_by_uuid: bool = False
    """The system is known to find the data disk by UUID, not by a name that Proxmox VE 9 changes."""
    host_paths: frozenset[str] = frozenset()
    """The folders of pods that are on the data disk too. Their names have no blanks."""
    hourly_job: HourlyJob | None = None

    replaced_at: float | None = None
    due: Due | None = None
    rebuild: Rebuild | None = None
    """What the VM was before, so that any later run can go on with the rebuild or take it back."""
    replaced_systems: tuple[OldSystem, ...] = ()
    """Those that finished rebuilds have replaced. See `old_systems`."""
    only_copies: frozenset[str] = frozenset()
    """The disks of old systems with files that the next one did not get: they are never deleted by age."""
    redundant_disks: frozenset[tuple[str, int]] = frozenset()
    """The old OS disks on which a final scan found nothing unique, each with the time when its OS was replaced."""

    # --- the present system ----------------------------------------------------------------------------------

    @property
    def system_id(self) -> str:
        """Tells the systems of a VM apart, which have one UUID, but each its own disk and SSH host keys.

        A VM that has had only one is known by its UUID alone.
        """
        return self.disk_id if self.old_systems else self.config.uuid

    @property
    def disk_id(self) -> str:
        """What system_id calls the present system once the VM has had another one too."""
        uuid = self.config.uuid
        drive = self.config.system_drive
        return f"{uuid} on {drive.volume}" if uuid and drive else uuid

    @property
    def host_key(self) -> str:
        """Empty if none is noted, or if it is another system's, as in the notes of a clone."""
        return self.noted_key.key if self.noted_key and self.noted_key.system == self.system_id else ""

    @property
    def has_hourly_job(self) -> bool:
        """True if the present OS copies /home and scans its disk every hour."""
        job = self.hourly_job
        drive = self.config.system_drive
        return (
            job is not None and drive is not None and job.volume == drive.volume and job.version >= HOURLY_JOB_VERSION
        )

    def with_hourly_job(self) -> VmRecord:
        drive = self.config.system_drive
        return self._replace(hourly_job=drive and HourlyJob(HOURLY_JOB_VERSION, drive.volume))

    def refuses(self, image: KnownImage) -> bool:
        return self.refused_image != "" and image.sha256.startswith(self.refused_image)

    def is_due(self, now: float) -> bool:
        """Has a run said so within 24 hours? Not in a VM that has come back from a backup or snapshot since."""
        due = self.due
        return due is not None and due.generation == self.config.generation and abs(now - due.since) < DAY_S

    # --- rebuilding ------------------------------------------------------------------------------------------

    @property
    def is_rebuild_over(self) -> bool:
        """Has the VM come back from a backup or snapshot since the noted rebuild began?

        Then the record tells of another time, and the VM's k3s data may be of that time too.
        """
        then = self.rebuild.generation if self.rebuild else ""
        now = self.config.generation
        return "" not in (then, now) and then != now

    def finished(self) -> VmRecord:
        """The record once the VM's system is in use: after a rebuild it names the disk of the one before."""
        if (rebuild := self.rebuild) is None:
            return self._replace(claim=None)
        old = rebuild.old_system._replace(image=self.image, setup_script=self.setup_script)
        present = self.config.volume(rebuild.drive)
        noted = next((one.volume for one in self.old_systems if self._name_now(one.volume) == present), present)
        image = rebuild.image or next((one.image for one in self.replaced_systems if one.volume == noted), None)
        data_disk = self.data_disk
        if data_disk and rebuild.boot_id and not self.is_rebuild_over:  # a new member has none of the old k3s data
            data_disk = data_disk._replace(generation=self.config.generation)
        earlier_script = next((one.setup_script for one in self.replaced_systems if one.volume == noted), "")
        return self._replace(
            claim=None,
            data_disk=data_disk,
            rebuild=None,
            due=None,
            updated_at=None,
            image=image,
            setup_script=rebuild.setup_script if rebuild.is_new else earlier_script,
            refused_image=old.image.sha256 if old.image and not rebuild.is_new else "",  # a person went back from it
            replaced_systems=(*self.without_old_systems({present, noted, old.volume}).replaced_systems, old),
        )

    def set_back(self) -> VmRecord:
        """The record once the VM has the system again that it had before a rebuild.

        The host key of the system that failed goes: Proxmox gives the name of its disk to the next one. How the old
        system finds its data disk has to be looked at.
        """
        key = self.noted_key if self.noted_key and self.noted_key.system in (self.config.uuid, self.disk_id) else None
        return self._replace(claim=None, rebuild=None, due=None, is_disk_by_uuid=False, noted_key=key)

    def with_setup_script(self, digest: str) -> VmRecord:
        """Return the record once these setup scripts have run on the new OS."""
        if self.rebuild:
            return self._replace(rebuild=self.rebuild._replace(setup_script=digest))
        return self._replace(setup_script=digest)

    def for_next_vm(self) -> VmRecord:
        """Without who creates the VM, its k3s cluster, its host key and its data disk."""
        left = self._replace(claim=None, cluster="", forgotten_cluster="", noted_key=None, is_key_unseen=False)
        left = left._replace(hourly_job=None, redundant_disks=frozenset())
        return left._replace(data_disk=None, is_data_disk_new=False, is_disk_by_uuid=False, host_paths=frozenset())

    # --- old systems -----------------------------------------------------------------------------------------

    @property
    def old_systems(self) -> tuple[OldSystem, ...]:
        """The systems that the VM had before, the newest first; during a rebuild, the one that it ends too."""
        found = (*self.replaced_systems, *([self.rebuild.old_system] if self.rebuild else []))
        return tuple(sorted(found, key=lambda one: one.replaced_at, reverse=True))

    @property
    def previous_system(self) -> OldSystem | None:
        """The newest of the old systems whose disk is still in the VM, to which it can go back.

        A system from before the VM had its data disk has old k3s data of its own, and is none to go back to.
        """
        unused = {drive.volume for drive in self.config.unused_drives}
        data = self.data_disk
        renamed = (old._replace(volume=self._name_now(old.volume)) for old in self.old_systems)
        olds = (old for old in renamed if old.volume in unused)
        return next((old for old in olds if data is None or old.replaced_at >= data.since), None)

    def is_redundant(self, old: OldSystem) -> bool:
        """Tell whether nothing exists only on the disk of this OS. An OS that has run again has a later time."""
        return (old.volume, int(old.replaced_at)) in self.redundant_disks and old.volume not in self.only_copies

    def with_redundant_disk(self, old: OldSystem) -> VmRecord:
        disks = (*filter(self.is_redundant, self.old_systems), old)
        return self._replace(redundant_disks=frozenset((disk.volume, int(disk.replaced_at)) for disk in disks))

    def without_old_systems(self, volumes: Collection[str]) -> VmRecord:
        return self._replace(replaced_systems=tuple(one for one in self.replaced_systems if one.volume not in volumes))

    def without_old_disks(self, volumes: Collection[str]) -> VmRecord:
        """These volumes are no disks of old systems any more: Proxmox gives the name of a deleted one to the next.

        The systems themselves stay, by which system_id tells that there was one.
        """
        olds = self.without_old_systems({NO_DISK}).replaced_systems
        left = (
            one._replace(volume=NO_DISK, image=None, setup_script="") if one.volume in volumes else one for one in olds
        )
        redundant = frozenset(disk for disk in self.redundant_disks if disk[0] not in volumes)
        return self._replace(replaced_systems=tuple(left), redundant_disks=redundant)

    def _name_now(self, noted: str) -> str:
        """What a noted disk is called once the VM has left its storage, which was renamed, or by a migration.

        Its number stays then. That is good enough to try to boot from it, and not to delete it.
        """
        config = self.config
        system = config.system_drive
        number = DISK_NUMBER.search(noted)
        storages = {drive.volume.partition(":")[0] for drive in config.drives}
        if system is None or number is None or noted.partition(":")[0] in storages:
            return noted
        same = re.compile(rf"{re.escape(system.volume.partition(':')[0])}:(?:\d+/)?{number[0]}(?:\.\w+)?")
        others = {old.volume for old in self.old_systems}
        volumes = (drive.volume for drive in (*config.unused_drives, system) if drive.volume not in others)
        return next(filter(same.fullmatch, volumes), noted)
