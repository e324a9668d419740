"""Reads and writes the lines that homelab keeps in a VM's notes, for runs on other machines."""

from __future__ import annotations

import json
import re
from collections.abc import Collection, Mapping
from datetime import UTC, datetime
from typing import Any, NamedTuple

from homelab import json_text
from homelab.model import DAY_S, DataDisk, KnownImage, OldSystem, Rebuild, VmConfig

# --- times ------------------------------------------------------------------------------------------------------------


FORMAT = "%Y-%m-%dT%H:%M:%SZ"


def stamp(at: float) -> str:
    """`at` is in Unix seconds."""
    return datetime.fromtimestamp(at, UTC).strftime(FORMAT)


def read_stamp(text: str) -> float | None:
    """In Unix seconds; None if the text is not a valid time."""
    try:
        return datetime.strptime(text, FORMAT).replace(tzinfo=UTC).timestamp()
    except ValueError:
        return None


# --- lines ------------------------------------------------------------------------------------------------------------


def _line(words: str) -> re.Pattern[str]:
    """Matches a line of homelab with these words, and the empty lines before it."""
    return re.compile(rf"\s*^homelab: {words}[ \t]*$", re.MULTILINE)


REPLACED_LINE = _line(r"replaced (?P<when>\S+)")
IMAGE = r"image (?P<sum>[0-9a-f]{8,64})(?: of (?P<when>\S+))?"
IMAGE_DIGITS = 12
IMAGE_LINE = _line(IMAGE)
IMAGE_ON_LINE = _line(rf"{IMAGE} is on (?P<volume>\S+)")
REFUSED_IMAGE_LINE = _line(r"not renewed with image (?P<sum>[0-9a-f]{8,64})")
UPDATED_LINE = _line(r"packages updated (?P<when>\S+)")
CLUSTER_LINE = _line(r"(?P<verb>member of|forgot) k3s cluster (?P<hash>[0-9a-f]{12,64})")
HOST_KEY_LINE = _line(r"SSH host key (?:not seen yet|of (?P<system>.+?): (?P<key>\S+ \S+))")
CLAIM_LINE = _line(r"being made by (?P<owner>\S+) until (?P<until>\S+)")
CLAIMED_S = 1800
"""How long other runs leave a VM alone that is being created; longer than that takes."""


class Claim(NamedTuple):
    """Says which run is creating a VM. Until the given Unix time no other run touches it."""

    owner: str
    until: float

    def __str__(self) -> str:
        return f"{self.owner} until {stamp(self.until)}"


def _without(notes: str, line: re.Pattern[str]) -> str:
    return line.sub("", notes).strip()


def _with(notes: str, line: re.Pattern[str], words: str) -> str:
    """The notes with a line of these words, in place of what `line` matches."""
    return f"{_without(notes, line)}\n\nhomelab: {words}".strip()


def with_replaced_at(notes: str, replaced_at: float) -> str:
    return _with(notes, REPLACED_LINE, f"replaced {stamp(replaced_at)}")


def replaced_at(notes: str) -> float | None:
    """The newest valid time, in Unix seconds."""
    return max(
        (when for line in REPLACED_LINE.finditer(notes) if (when := read_stamp(line["when"])) is not None), default=None
    )


def with_claim(notes: str, claim: Claim) -> str:
    """Protects a VM that is being created even if the run marker's pool could not be created."""
    return _with(notes, CLAIM_LINE, f"being made by {claim}")


def without_claim(notes: str) -> str:
    return _without(notes, CLAIM_LINE)


def claim_in(notes: str) -> Claim | None:
    """None if there is none, or if its time is invalid."""
    found = CLAIM_LINE.search(notes)
    until = read_stamp(found["until"]) if found else None
    return Claim(found["owner"], until) if found and until is not None else None


def with_image(notes: str, image: KnownImage) -> str:
    return _with(notes, IMAGE_LINE, _words_of(image))


def _words_of(image: KnownImage) -> str:
    of_day = "" if image.published_at is None else f" of {stamp(image.published_at)}"
    return f"image {image.sha256[:IMAGE_DIGITS]}{of_day}"


def image_in(notes: str) -> KnownImage | None:
    line = IMAGE_LINE.search(notes)
    return KnownImage(line["sum"], read_stamp(line["when"] or "")) if line else None


def with_refused_image(notes: str, image: KnownImage) -> str:
    """Says that a system from this image failed, or was taken back: the VM is not renewed with it by itself."""
    return _with(notes, REFUSED_IMAGE_LINE, f"not renewed with image {image.sha256[:IMAGE_DIGITS]}")


def is_refused(notes: str, image: KnownImage) -> bool:
    """Has the VM had a system from this image that failed, or that a person took back?"""
    line = REFUSED_IMAGE_LINE.search(notes)
    return line is not None and image.sha256.startswith(line["sum"])


def with_updated_at(notes: str, at: float) -> str:
    """Says when the packages of the VM's present system were updated. `at` is Unix time."""
    return _with(notes, UPDATED_LINE, f"packages updated {stamp(at)}")


def updated_at(notes: str) -> float | None:
    """In Unix seconds; None if they never were."""
    line = UPDATED_LINE.search(notes)
    return read_stamp(line["when"]) if line else None


def with_cluster(notes: str, ca_hash: str) -> str:
    """Marks the VM as a member of the k3s cluster with this KnownCluster.ca_hash."""
    return _with(notes, CLUSTER_LINE, f"member of k3s cluster {ca_hash}")


def with_forgotten_cluster(notes: str, ca_hash: str) -> str:
    """Marks the VM as no longer a member of that cluster, so that runs on other machines forget it too."""
    return _with(notes, CLUSTER_LINE, f"forgot k3s cluster {ca_hash}")


def without_cluster(notes: str) -> str:
    return _without(notes, CLUSTER_LINE)


def cluster_in(notes: str) -> str:
    """The CA hash of the cluster that the VM joined; empty if none is noted."""
    return _cluster_in(notes, "member of")


def forgotten_cluster_in(notes: str) -> str:
    """The CA hash of the cluster that was forgotten; empty if none is noted."""
    return _cluster_in(notes, "forgot")


def _cluster_in(notes: str, verb: str) -> str:
    line = CLUSTER_LINE.search(notes)
    return line["hash"] if line and line["verb"] == verb else ""


def with_unseen_host_key(notes: str) -> str:
    """Marks a VM to which homelab has not logged in yet, from any machine."""
    return _with(notes, HOST_KEY_LINE, "SSH host key not seen yet")


def with_host_key(notes: str, system: str, key: str) -> str:
    """Tells other machines the key (type and base64 text) of a VM's system (see system_id), once a login has worked."""
    return _with(notes, HOST_KEY_LINE, f"SSH host key of {system}: {key}")


def without_host_key(notes: str) -> str:
    return _without(notes, HOST_KEY_LINE)


def host_key_in(notes: str, system: str) -> str:
    """Empty if there is none, or if it is another system's, as in the notes of a clone."""
    line = HOST_KEY_LINE.search(notes)
    return line["key"] if line and line["system"] == system else ""


def is_host_key_unseen(notes: str) -> bool:
    line = HOST_KEY_LINE.search(notes)
    return line is not None and line["key"] is None


# --- the data disk ----------------------------------------------------------------------------------------------------


DATA_DISK_LINE = _line(
    r"data disk (?:not used yet|(?P<volume>\S+), in use since (?P<when>\S+), generation (?P<generation>\S+))"
)
DISK_BY_UUID = "data disk mounted by UUID"
DISK_BY_UUID_LINE = _line(DISK_BY_UUID)
HOST_PATHS_LINE = _line(r"data disk also has (?P<folders>/\S*(?: /\S*)*)")


def with_new_data_disk(notes: str) -> str:
    """Says that the VM's data disk is empty, and may be formatted."""
    return _with(notes, DATA_DISK_LINE, "data disk not used yet")


def with_data_disk(notes: str, disk: DataDisk) -> str:
    """Says that the disk holds data, so that it is never formatted again, and that the VM finds it by its UUID."""
    words = f"data disk {disk.volume}, in use since {stamp(disk.since)}, generation {disk.generation or 'none'}"
    return _with(_with(notes, DATA_DISK_LINE, words), DISK_BY_UUID_LINE, DISK_BY_UUID)


def without_data_disk(notes: str) -> str:
    return _without(_without(_without(notes, DATA_DISK_LINE), DISK_BY_UUID_LINE), HOST_PATHS_LINE)


def with_host_paths(notes: str, folders: Collection[str]) -> str:
    """Says that these folders of pods, whose names have no blanks, are on the data disk too."""
    return _with(notes, HOST_PATHS_LINE, f"data disk also has {' '.join(sorted({*host_paths_in(notes), *folders}))}")


def host_paths_in(notes: str) -> tuple[str, ...]:
    line = HOST_PATHS_LINE.search(notes)
    return tuple(line["folders"].split()) if line else ()


def is_disk_by_uuid(notes: str) -> bool:
    """Does the VM find its data disk by UUID? Earlier versions had it look for a name that Proxmox VE 9 changes."""
    return DISK_BY_UUID_LINE.search(notes) is not None


def is_data_disk_new(notes: str) -> bool:
    """Is it known to be empty? False for a disk of which the notes say nothing."""
    line = DATA_DISK_LINE.search(notes)
    return line is not None and line["volume"] is None


def data_disk_in(notes: str) -> DataDisk | None:
    """The disk that holds the VM's data; None if there is none, or if its line is not as it was written."""
    line = DATA_DISK_LINE.search(notes)
    since = read_stamp(line["when"] or "") if line else None
    if line is None or since is None:
        return None
    return DataDisk(line["volume"], since, "" if line["generation"] == "none" else line["generation"])


# --- rebuilding -------------------------------------------------------------------------------------------------------


REBUILD_LINE = _line(r"rebuilding (?P<fields>\{.*\})")
DUE_LINE = _line(r"due for a new system since (?P<when>\S+), generation (?P<generation>\S+)")
DISK_NUMBER = re.compile(r"vm-\d+-disk-\d+")
OLD_SYSTEM_LINE = _line(r"old system disk (?P<volume>\S+) \((?P<size>\S+)\), replaced (?P<when>\S+)")
ONLY_COPY_LINE = _line(r"files that did not come along are on (?P<volumes>\S+(?: \S+)*)")


def with_due(config: VmConfig, now: float) -> str:
    """Says that the VM runs only so that its k3s data can move, and gets a new system then. `now` is Unix time."""
    words = f"due for a new system since {stamp(now)}, generation {config.generation or 'none'}"
    return _with(config.notes, DUE_LINE, words)


def without_due(notes: str) -> str:
    return _without(notes, DUE_LINE)


def is_due(config: VmConfig, now: float) -> bool:
    """Has a run said so within 24 hours? Not in a VM that has come back from a backup or snapshot since."""
    line = DUE_LINE.search(config.notes)
    since = read_stamp(line["when"]) if line and line["generation"] == (config.generation or "none") else None
    return since is not None and abs(now - since) < DAY_S


def with_rebuild(notes: str, rebuild: Rebuild) -> str:
    """Says what the VM was before, so that any later run can go on with the rebuild or take it back."""
    fields = {**rebuild._asdict(), "at": stamp(rebuild.at), "image": rebuild.image and list(rebuild.image)}
    return _with(notes, REBUILD_LINE, f"rebuilding {json.dumps(fields)}")


def without_rebuild(notes: str) -> str:
    return _without(notes, REBUILD_LINE)


def rebuild_in(notes: str) -> Rebuild | None:
    """None if no rebuild is going on, or if its line is not as it was written."""
    line = REBUILD_LINE.search(notes)
    try:
        return _read_rebuild(json_text.read(line["fields"])) if line else None
    except (ValueError, KeyError, TypeError, AttributeError):
        return None


def _read_rebuild(fields: Mapping[str, Any]) -> Rebuild:
    at, image = read_stamp(fields["at"]), fields["image"]
    if at is None:
        raise ValueError("it has no time")
    return Rebuild(
        at=at,
        drive=str(fields["drive"]),
        disk=str(fields["disk"]),
        was_running=bool(fields["was_running"]),
        is_new=bool(fields["is_new"]),
        boot_id=str(fields["boot_id"]),
        settings={str(key): None if text is None else str(text) for key, text in fields["settings"].items()},
        image=KnownImage(str(image[0]), None if image[1] is None else float(image[1])) if image else None,
        is_lost=bool(fields["is_lost"]),
        generation=str(fields.get("generation", "")),
        host_key=str(fields.get("host_key", "")),
        copies_data=bool(fields.get("copies_data")),
    )


def is_rebuild_over(config: VmConfig) -> bool:
    """Has the VM come back from a backup or snapshot since the rebuild in its notes began?

    Then they tell of another time, and its k3s data may be of that time too. What an earlier version noted of a rebuild
    has no generation: that of the data disk is as good, unless the VM was to leave the cluster and join anew.
    """
    rebuild, data, now = rebuild_in(config.notes), data_disk_in(config.notes), config.generation
    if rebuild is None:
        return False
    then = rebuild.generation or (data.generation if data and not rebuild.boot_id else "")
    return "" not in (then, now) and then != now


def image_on(notes: str, volume: str) -> KnownImage | None:
    """What an old system on this volume was made from; None if that is not noted."""
    line = next((line for line in IMAGE_ON_LINE.finditer(notes) if line["volume"] == volume), None)
    return KnownImage(line["sum"], read_stamp(line["when"] or "")) if line else None


def of_finished_vm(config: VmConfig) -> str:
    """The VM's notes once its system is in use: after a rebuild they name the disk of the one before."""
    notes = without_claim(config.notes)
    if (rebuild := rebuild_in(notes)) is None:
        return notes
    old, present = rebuild.old_system, config.volume(rebuild.drive)
    noted = next((one.volume for one in old_systems(notes) if _name_now(config, one.volume) == present), present)
    before, image = image_in(notes), rebuild.image or image_on(notes, noted)
    for line in (REBUILD_LINE, DUE_LINE, REFUSED_IMAGE_LINE, UPDATED_LINE, IMAGE_LINE):
        notes = _without(notes, line)
    notes = without_old_systems(notes, {present, noted, old.volume})
    lines = [f"old system disk {old.volume} ({old.size}), replaced {stamp(old.replaced_at)}"]
    lines += [f"{_words_of(before)} is on {old.volume}"] if before else []
    notes = "\n\n".join([notes, *(f"homelab: {line}" for line in lines)]).strip()
    if not rebuild.is_new and before:  # a person has gone back from it
        notes = with_refused_image(notes, before)
    return with_image(notes, image) if image else notes


def of_restored_vm(config: VmConfig) -> str:
    """The VM's notes once it has the system again that it had before a rebuild.

    The host key of the system that failed goes: Proxmox gives the name of its disk to the next one. How the old system
    finds its data disk has to be looked at.
    """
    notes = _without(without_due(without_rebuild(without_claim(config.notes))), DISK_BY_UUID_LINE)
    is_own_key = any(host_key_in(notes, system) for system in (config.uuid, disk_id(config)))
    return notes if is_own_key or is_host_key_unseen(notes) else without_host_key(notes)


def without_old_systems(notes: str, volumes: Collection[str]) -> str:
    """Without what is noted of the earlier systems on these volumes."""
    for line in (OLD_SYSTEM_LINE, IMAGE_ON_LINE):
        notes = line.sub(lambda found: "" if found["volume"] in volumes else found[0], notes).strip()
    return notes


def old_systems(notes: str) -> tuple[OldSystem, ...]:
    """The systems that the VM had before, the newest first; in a rebuild that is going on, the one that it ends too."""
    rebuild = rebuild_in(notes)
    found = [
        OldSystem(line["volume"], line["size"], when)
        for line in OLD_SYSTEM_LINE.finditer(notes)
        if (when := read_stamp(line["when"])) is not None
    ]
    found += [rebuild.old_system] if rebuild else []
    return tuple(sorted(found, key=lambda one: one.replaced_at, reverse=True))


def without_old_disks(notes: str, volumes: Collection[str]) -> str:
    """These volumes are no disks of old systems any more: Proxmox gives the name of a deleted one to the next.

    What is known of the systems themselves stays, by which system_id tells that there was one.
    """

    def without_volume(line: re.Match[str]) -> str:
        return line[0].replace(line["volume"], "none", 1) if line["volume"] in volumes else line[0]

    return without_old_systems(OLD_SYSTEM_LINE.sub(without_volume, without_old_systems(notes, {"none"})), volumes)


def with_only_copy(notes: str, volume: str) -> str:
    """Says that the disk of an old system has files that the next one did not get: it is never deleted by age."""
    volumes = ({old.volume for old in old_systems(notes)} & only_copies(notes)) | {volume}
    return _with(notes, ONLY_COPY_LINE, f"files that did not come along are on {' '.join(sorted(volumes))}")


def only_copies(notes: str) -> set[str]:
    line = ONLY_COPY_LINE.search(notes)
    return set(line["volumes"].split()) if line else set()


def disk_title(old: OldSystem) -> str:
    return f"the disk of its system until {stamp(old.replaced_at)} ({old.volume}, {old.size})"


def old_system_in(config: VmConfig) -> OldSystem | None:
    """The newest of those systems whose disk is still in the VM; None if there is none.

    A system from before the VM had its data disk has old k3s data of its own, and is none to go back to.
    """
    text, unused = config.notes, {drive.volume for drive in config.unused_drives}
    data = data_disk_in(text)
    renamed = (old._replace(volume=_name_now(config, old.volume)) for old in old_systems(text))
    olds = (old for old in renamed if old.volume in unused)
    return next((old for old in olds if data is None or old.replaced_at >= data.since), None)


def _name_now(config: VmConfig, noted: str) -> str:
    """What a noted disk is called once the VM has left its storage, which was renamed, or by a migration.

    Its number stays then. That is good enough to try to boot from it, and not to delete it.
    """
    system, number = config.system_drive, DISK_NUMBER.search(noted)
    storages = {drive.volume.partition(":")[0] for drive in config.drives}
    if system is None or number is None or noted.partition(":")[0] in storages:
        return noted
    same = re.compile(rf"{re.escape(system.volume.partition(':')[0])}:(?:\d+/)?{number[0]}(?:\.\w+)?")
    others = {old.volume for old in old_systems(config.notes)}
    volumes = (drive.volume for drive in (*config.unused_drives, system) if drive.volume not in others)
    return next(filter(same.fullmatch, volumes), noted)


def system_id(config: VmConfig) -> str:
    """Tells the systems of a VM apart, which have one UUID, but each its own disk and SSH host keys.

    A VM that has had only one is known by its UUID alone.
    """
    text = config.notes
    return disk_id(config) if old_systems(text) else config.uuid


def disk_id(config: VmConfig) -> str:
    """What system_id calls the present system once the VM has had another one too."""
    drive = config.system_drive
    return f"{config.uuid} on {drive.volume}" if config.uuid and drive else config.uuid
