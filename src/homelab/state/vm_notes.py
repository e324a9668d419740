"""Reads a VmRecord from a VM's notes and tags, and writes it back. No other module knows the format of the lines.

Other versions of homelab read the same lines, so their wording must not change.
"""

import json
import re
from collections.abc import Iterator, Mapping, Sequence
from datetime import UTC, datetime
from functools import lru_cache
from typing import Any, Protocol
from urllib.parse import quote, unquote

from homelab.model import (
    DRIVE_KEY,
    Claim,
    DataDisk,
    KnownImage,
    PreviousOs,
    Rebuild,
    RebuildDue,
    RecordedHostKey,
    VmConfig,
    VmFacts,
    VmRecord,
)
from homelab.model.downtime import Downtime, SpareDisk
from homelab.model.history import SnippetChange
from homelab.model.settings import IMAGE_NAME_PATTERN
from homelab.model.sizes import format_disk_size
from homelab.model.vm_record import HourlyJob, RedundantDisk, ShrunkMemory, VirtualIp
from homelab.model.vm_schema import STORAGE
from homelab.runtime import safe_json
from homelab.state.legacy.vm_notes import complete_record

# --- times ------------------------------------------------------------------------------------------------------------


FORMAT = "%Y-%m-%dT%H:%M:%SZ"


def format_time(at: float) -> str:
    """Format a Unix time as it is written in the notes."""
    return datetime.fromtimestamp(at, UTC).strftime(FORMAT)


def parse_time(text: str) -> float | None:
    """Parse a time from the notes into Unix seconds. Return None if the text is not a valid time."""
    try:
        parsed = datetime.fromisoformat(text)
    except ValueError:
        return None
    return parsed.timestamp() if parsed.strftime(FORMAT) == text else None  # only FORMAT itself is accepted


def describe_old_disk(old: PreviousOs) -> str:
    size = format_disk_size(old.size)
    return f"the OS disk that was in use until {format_time(old.replaced_at)} ({old.volume}, {size})"


# --- the record in Proxmox --------------------------------------------------------------------------------------------


class VmConfigs(Protocol):
    """The part of the Proxmox client that is needed here."""

    def vm_config(self, node: str, vmid: int) -> VmConfig: ...

    def set_vm(
        self, node: str, vmid: int, values: Mapping[str, str], *, delete: Sequence[str] = (), digest: str = ""
    ) -> VmConfig: ...


def read(config: VmConfig) -> VmRecord:
    return _parse_notes(config.notes)._replace(config=config, tags=config.tags)


def load(pve: VmConfigs, vm: VmFacts) -> VmRecord:
    """Fetch the VM's current record from Proxmox. Raises Failed."""
    return read(pve.vm_config(vm.node, vm.vmid))


def save(
    pve: VmConfigs, vm: VmFacts, record: VmRecord, *, settings: Mapping[str, str] = {}, unset: Sequence[str] = ()
) -> VmFacts:
    """Write the record's changes and return the updated VM. The same request sets `settings` and removes `unset`.

    Nothing is sent if there is nothing to change. Raises Failed on failure, or if the VM has changed since the
    record was read.
    """
    config = record.config
    values = {**settings, **changed_settings(record)}
    if values or unset:
        config = pve.set_vm(vm.node, vm.vmid, values, delete=unset, digest=config.digest)
    return vm._replace(config=config)


def save_and_destroy_disk(pve: VmConfigs, vm: VmFacts, record: VmRecord, slot: str) -> VmFacts:
    """Save the record, and in the same request destroy the disk in an `unusedN` slot. Raises Failed."""
    return save(pve, vm, record, unset=[slot])


def as_if_saved(vm: VmFacts, record: VmRecord) -> VmFacts:
    """Return the VM as it would be after saving the record."""
    config = record.config
    return vm._replace(config=config._replace(values={**config.values, **changed_settings(record)}))


def changed_settings(record: VmRecord) -> dict[str, str]:
    """Return the settings in which the record differs from the config that it was read from."""
    values = {}
    if (text := render_notes(record)) != record.config.notes.strip():
        values["description"] = text
    if record.tags != record.config.tags:
        values["tags"] = ";".join(sorted(record.tags))
    return values


# --- the lines of the record ------------------------------------------------------------------------------------------


def _line_pattern(content: str) -> re.Pattern[str]:
    """Compile a pattern for a `homelab:` line with this content, including the empty lines before it."""
    return re.compile(rf"\s*^homelab: {content}[ \t]*$", re.MULTILINE)


IMAGE_DIGITS = 12
IMAGE_PATTERN = r"image (?P<sum>[0-9a-f]{8,64})(?: of (?P<when>\S+))?"
ANY = _line_pattern(".*")
REPLACED = _line_pattern(r"replaced (?P<when>\S+)")
OLD_SYSTEM = _line_pattern(r"old system disk (?P<volume>\S+) \((?P<size>\S+)\), replaced (?P<when>\S+)")
MIGRATED_DISK = _line_pattern(r"disk replaced (?P<when>\S+) was migrated (?P<migrated>\S+)")
IMAGE_ON = _line_pattern(rf"{IMAGE_PATTERN} is on (?P<volume>\S+)")
ONLY_COPIES = _line_pattern(r"files that did not come along are on (?P<volumes>\S+(?: \S+)*)")
REDUNDANT_DISK = _line_pattern(
    r"nothing exists only on (?P<volume>\S+), replaced (?P<when>\S+)(?: with (?P<written>[0-9]{1,18}) bytes)?"
    r"(?:, scan version (?P<scan>[0-9]{1,9}))?"
)
HOURLY_JOB = _line_pattern(r"hourly job (?P<version>[0-9]{1,9}) installed on (?P<volume>\S+)")
VIRTUAL_IP = _line_pattern(
    r"virtual IP (?P<address>[0-9.]+), router ID (?P<id>[0-9]{1,3}), (?:not set up yet|set up on (?P<volume>\S+))"
)
KEEPALIVED = _line_pattern(r"keepalived configuration (?P<version>[0-9]{1,9}) installed on (?P<volume>\S+)")
REFUSED_IMAGE = _line_pattern(r"not renewed with image (?P<sum>[0-9a-f]{8,64})")
IMAGE = _line_pattern(IMAGE_PATTERN)
IMAGE_NAME = _line_pattern(rf"image (?P<sum>[0-9a-f]{{8,64}}) is named (?P<name>{IMAGE_NAME_PATTERN})")
"""A line of its own, because earlier versions would not recognize the other lines with a name in them."""
SETUP_SCRIPT = _line_pattern(r"setup script (?P<digest>[0-9a-f+]+)")
SETUP_SCRIPT_ON = _line_pattern(r"setup script (?P<digest>[0-9a-f+]+) ran on (?P<volume>\S+)")
SNIPPET_PATTERN = rf"{STORAGE}:snippets/[^/,;=\n]+"
"""Others may edit the notes, so nothing but a single snippet is accepted from them."""
SNIPPET_ON = _line_pattern(
    rf"(?P<kind>user|vendor) snippet (?:none|(?P<snippet>{SNIPPET_PATTERN})) ran on (?P<volume>\S+)"
)
UPDATED = _line_pattern(r"packages updated (?P<when>\S+)")
BACKUP_CRASH = _line_pattern(r"went down during a backup (?P<when>\S+)")
BACKUPS_LOST = _line_pattern(r"had no backup left (?P<when>\S+)")
SHRUNK_MEMORY = _line_pattern(r"memory reduced from (?P<former>[0-9]{1,9}) to (?P<new>[0-9]{1,9}) MiB by a recovery")
DATA_DISK = _line_pattern(
    r"data disk (?:(?P<new>not used yet)|(?P<volume>\S+), in use since (?P<when>\S+), generation (?P<generation>\S+))"
)
DISK_BY_UUID = _line_pattern("data disk mounted by UUID")
HOST_PATHS = _line_pattern(r"data disk also has (?P<folders>/\S*(?: /\S*)*)")
ENCODED_HOST_PATHS = _line_pattern(r"data disk also has, percent-encoded: (?P<folders>/\S*(?: /\S*)*)")
HOST_KEY = _line_pattern(r"SSH host key (?:(?P<unseen>not seen yet)|of (?P<system>.+?): (?P<key>\S+ \S+))")
REVOKED_KEYS = _line_pattern(r"revoked SSH keys (?P<ids>[\w+/=]+(?: [\w+/=]+)*)(?:, removed from (?P<volume>\S+))?")
CLUSTER = _line_pattern(
    r"(?:member of k3s cluster (?P<joined>[0-9a-f]{12,64})|forgot k3s cluster (?P<left>[0-9a-f]{12,64}))"
)
DUE = _line_pattern(r"due for a new system since (?P<when>\S+), generation (?P<generation>\S+)")
REBUILD = _line_pattern(r"rebuilding (?P<fields>\{.*\})")
DOWNTIME = _line_pattern(r"(?:(?P<stop>stopped on purpose)|restarting) since (?P<when>\S+) (?P<fields>\{.*\})")
SPARE_DISK = _line_pattern(
    r"spare disk (?P<volume>\S+) \((?P<size>\S+)\) for (?P<slot>\w+)=(?P<request>\S+), detached (?P<when>\S+)"
)
CLAIM = _line_pattern(r"being made by (?P<owner>\S+) until (?P<when>\S+)")


def strip_record(text: str) -> str:
    """Return the notes without any `homelab:` line, including those of other versions."""
    return ANY.sub("", text).strip()


def render_notes(record: VmRecord) -> str:
    """Return the VM's notes updated with this record.

    Changed lines move to the end. Everything else stays in place, including lines that this version does not know.
    """
    text = record.config.notes
    before = [*_record_lines(_parse_notes(text))]
    after = [*_record_lines(record)]
    changed_lines = [line for line in (*after, *before) if after.count(line) != before.count(line)]

    # A line's kind is its pattern. If one line has changed, all lines of its kind are removed and written again.
    for kind in dict.fromkeys(changed_kind for changed_kind, _ in changed_lines):
        lines = (f"homelab: {content}" for line_kind, content in after if line_kind is kind)
        text = "\n\n".join([kind.sub("", text).strip(), *lines])
    return text.strip()


def _record_lines(record: VmRecord) -> Iterator[tuple[re.Pattern[str], str]]:
    """Yield the pattern and the content of each line of the record."""
    if record.replaced_at is not None:
        yield REPLACED, f"replaced {format_time(record.replaced_at)}"
    yield from _old_disk_lines(record)
    if record.refused_image:
        yield REFUSED_IMAGE, f"not renewed with image {record.refused_image[:IMAGE_DIGITS]}"
    if record.image:
        yield IMAGE, _format_image(record.image)
    yield from _image_name_lines(record)
    if record.setup_script:
        yield SETUP_SCRIPT, f"setup script {record.setup_script}"
    if record.updated_at is not None:
        yield UPDATED, f"packages updated {format_time(record.updated_at)}"
    if record.crashed_in_backup_at is not None:
        yield BACKUP_CRASH, f"went down during a backup {format_time(record.crashed_in_backup_at)}"
    if record.backups_lost_at is not None:
        yield BACKUPS_LOST, f"had no backup left {format_time(record.backups_lost_at)}"
    if shrunk := record.shrunk_memory:
        yield SHRUNK_MEMORY, f"memory reduced from {shrunk.former_mib} to {shrunk.mib} MiB by a recovery"
    yield from _data_disk_lines(record)
    if job := record.hourly_job:
        yield HOURLY_JOB, f"hourly job {job.version} installed on {job.volume}"
    if vip := record.virtual_ip:
        yield from _virtual_ip_lines(vip)
    yield from _identity_lines(record)
    yield from _downtime_lines(record)
    if due := record.due:
        yield DUE, f"due for a new system since {format_time(due.since)}, generation {due.generation or 'none'}"
    if rebuild := record.unfinished_rebuild:
        yield REBUILD, f"rebuilding {json.dumps(_rebuild_to_json(rebuild))}"
    if record.claim:
        yield CLAIM, f"being made by {record.claim.owner} until {format_time(record.claim.until)}"


def _image_name_lines(record: VmRecord) -> Iterator[tuple[re.Pattern[str], str]]:
    images = (*(old.image for old in record.replaced_systems), record.image)
    names = {image.sha256[:IMAGE_DIGITS]: image.name for image in images if image and image.name}
    for checksum, name in sorted(names.items()):
        yield IMAGE_NAME, f"image {checksum} is named {name}"


def _old_disk_lines(record: VmRecord) -> Iterator[tuple[re.Pattern[str], str]]:
    for old in record.replaced_systems:
        yield OLD_SYSTEM, f"old system disk {old.volume} ({old.size}), replaced {format_time(old.replaced_at)}"
        if old.image:
            yield IMAGE_ON, f"{_format_image(old.image)} is on {old.volume}"
        if old.setup_script:
            yield SETUP_SCRIPT_ON, f"setup script {old.setup_script} ran on {old.volume}"
        for kind, snippet in old.snippets.items():
            yield SNIPPET_ON, f"{kind} snippet {snippet or 'none'} ran on {old.volume}"
    for old in record.old_os_disks:
        if migrated_at := record.migrated_at(old):
            yield MIGRATED_DISK, f"disk replaced {format_time(old.replaced_at)} was migrated {format_time(migrated_at)}"
    if record.disks_with_unsaved_files:
        yield ONLY_COPIES, f"files that did not come along are on {' '.join(sorted(record.disks_with_unsaved_files))}"
    for disk in sorted(record.redundant_disks):
        yield REDUNDANT_DISK, _format_redundant_disk(disk)


def _data_disk_lines(record: VmRecord) -> Iterator[tuple[re.Pattern[str], str]]:
    if disk := record.data_disk:
        since = f"in use since {format_time(disk.since)}, generation {disk.generation or 'none'}"
        yield DATA_DISK, f"data disk {disk.volume}, {since}"
    elif record.is_data_disk_new:
        yield DATA_DISK, "data disk not used yet"
    if record.is_disk_by_uuid:
        yield DISK_BY_UUID, "data disk mounted by UUID"
    plain = sorted(path for path in record.host_paths if quote(path) == path)
    encoded = sorted(quote(path) for path in record.host_paths.difference(plain))
    if plain:
        yield HOST_PATHS, f"data disk also has {' '.join(plain)}"
    if encoded:
        yield ENCODED_HOST_PATHS, f"data disk also has, percent-encoded: {' '.join(encoded)}"


def _virtual_ip_lines(vip: VirtualIp) -> Iterator[tuple[re.Pattern[str], str]]:
    state = f"set up on {vip.volume}" if vip.volume else "not set up yet"
    yield VIRTUAL_IP, f"virtual IP {vip.address}, router ID {vip.router_id}, {state}"
    if vip.volume and vip.version > 1:
        yield KEEPALIVED, f"keepalived configuration {vip.version} installed on {vip.volume}"


def _identity_lines(record: VmRecord) -> Iterator[tuple[re.Pattern[str], str]]:
    if record.noted_key:
        yield HOST_KEY, f"SSH host key of {record.noted_key.system}: {record.noted_key.key}"
    elif record.is_key_unseen:
        yield HOST_KEY, "SSH host key not seen yet"
    if record.revoked_keys:
        removed = f", removed from {record.revoked_on}" if record.revoked_on else ""
        yield REVOKED_KEYS, f"revoked SSH keys {' '.join(sorted(record.revoked_keys))}{removed}"
    if record.cluster_ca_hash:
        yield CLUSTER, f"member of k3s cluster {record.cluster_ca_hash}"
    elif record.forgotten_cluster:
        yield CLUSTER, f"forgot k3s cluster {record.forgotten_cluster}"


def _downtime_lines(record: VmRecord) -> Iterator[tuple[re.Pattern[str], str]]:
    if downtime := record.downtime:
        state = "stopped on purpose" if downtime.stays_off else "restarting"
        yield DOWNTIME, f"{state} since {format_time(downtime.since)} {json.dumps(_downtime_to_json(downtime))}"
    for spare in record.spare_disks:
        purpose = f"for {spare.slot}={spare.request}, detached {format_time(spare.detached_at)}"
        yield SPARE_DISK, f"spare disk {spare.volume} ({spare.size}) {purpose}"


def _format_redundant_disk(disk: RedundantDisk) -> str:
    written = f" with {disk.written_bytes} bytes" if disk.written_bytes else ""
    scan = f", scan version {disk.scan_version}" if disk.scan_version > 1 else ""
    return f"nothing exists only on {disk.volume}, replaced {format_time(disk.replaced_at)}{written}{scan}"


def _format_image(image: KnownImage) -> str:
    published = "" if image.published_at is None else f" of {format_time(image.published_at)}"
    return f"image {image.sha256[:IMAGE_DIGITS]}{published}"


@lru_cache(maxsize=256)
def _parse_notes(text: str) -> VmRecord:
    """Parse the notes into a record.

    If a kind of line occurs more than once, the first is used. The exceptions are the replacement time, where the
    newest is used, and the lines about old OS disks, which are all used.
    """

    def first(kind: re.Pattern[str]) -> Mapping[str, str]:
        """Return the groups of the first matching line. They are all empty if there is none."""
        line = kind.search(text)
        return line.groupdict("") if line else dict.fromkeys(kind.groupindex, "")

    def dated(kind: re.Pattern[str]) -> list[tuple[re.Match[str], float]]:
        """Return each matching line with its time, and skip the lines whose time is invalid."""
        return [(line, at) for line in kind.finditer(text) if (at := parse_time(line["when"])) is not None]

    def named(image: KnownImage | None) -> KnownImage | None:
        """Return the image with its name, which is on a line of its own."""
        return image and image._replace(name=image_names.get(image.sha256[:IMAGE_DIGITS], ""))

    image_names = {line["sum"]: line["name"] for line in IMAGE_NAME.finditer(text)}
    claim = first(CLAIM)
    cluster = first(CLUSTER)
    host_key = first(HOST_KEY)
    data_disk = first(DATA_DISK)
    due = first(DUE)

    claimed_until = parse_time(claim["when"])
    used_since = parse_time(data_disk["when"])
    due_since = parse_time(due["when"])
    images_by_volume = {line["volume"]: named(_read_image(line.groupdict(""))) for line in IMAGE_ON.finditer(text)}
    scripts_by_volume = {line["volume"]: line["digest"] for line in SETUP_SCRIPT_ON.finditer(text)}
    snippets = {(line["kind"], line["volume"]): line["snippet"] or "" for line in SNIPPET_ON.finditer(text)}
    job = first(HOURLY_JOB)
    shrunk = first(SHRUNK_MEMORY)

    record = VmRecord(
        config=VmConfig({"description": text}),
        claim=None if claimed_until is None else Claim(claim["owner"], claimed_until),
        cluster_ca_hash=cluster["joined"],
        forgotten_cluster=cluster["left"],
        image=named(_read_image(first(IMAGE))),
        setup_script=first(SETUP_SCRIPT)["digest"],
        refused_image=first(REFUSED_IMAGE)["sum"],
        updated_at=parse_time(first(UPDATED)["when"]),
        crashed_in_backup_at=parse_time(first(BACKUP_CRASH)["when"]),
        backups_lost_at=parse_time(first(BACKUPS_LOST)["when"]),
        shrunk_memory=ShrunkMemory(int(shrunk["former"]), int(shrunk["new"])) if shrunk["new"] else None,
        noted_key=RecordedHostKey(host_key["system"], host_key["key"]) if host_key["key"] else None,
        is_key_unseen=host_key["unseen"] != "",
        data_disk=None if used_since is None else DataDisk(data_disk["volume"], used_since, _generation(data_disk)),
        is_data_disk_new=data_disk["new"] != "",
        is_disk_by_uuid=DISK_BY_UUID.search(text) is not None,
        host_paths=frozenset(first(HOST_PATHS)["folders"].split()).union(
            map(unquote, first(ENCODED_HOST_PATHS)["folders"].split())
        ),
        replaced_at=max((at for _, at in dated(REPLACED)), default=None),
        due=None if due_since is None else RebuildDue(due_since, _generation(due)),
        unfinished_rebuild=_rebuild_or_none(first(REBUILD)["fields"]),
        replaced_systems=tuple(
            PreviousOs(
                line["volume"],
                line["size"],
                at,
                images_by_volume.get(line["volume"]),
                scripts_by_volume.get(line["volume"], ""),
                snippets.get(("user", line["volume"])),
                snippets.get(("vendor", line["volume"])),
            )
            for line, at in dated(OLD_SYSTEM)
        ),
        migrated_disks={int(at): int(parse_time(line["migrated"]) or 0) for line, at in dated(MIGRATED_DISK)},
        disks_with_unsaved_files=frozenset(first(ONLY_COPIES)["volumes"].split()),
        redundant_disks=frozenset(
            RedundantDisk(line["volume"], int(at), int(line["written"] or 0), int(line["scan"] or 1))
            for line, at in dated(REDUNDANT_DISK)
        ),
        downtime=_downtime_or_none(first(DOWNTIME)),
        spare_disks=tuple(
            SpareDisk(line["slot"], line["request"], line["volume"], line["size"], at) for line, at in dated(SPARE_DISK)
        ),
        hourly_job=HourlyJob(int(job["version"]), job["volume"]) if job["volume"] else None,
        virtual_ip=_read_virtual_ip(first(VIRTUAL_IP), first(KEEPALIVED)),
        revoked_keys=frozenset(first(REVOKED_KEYS)["ids"].split()),
        revoked_on=first(REVOKED_KEYS)["volume"],
    )
    return complete_record(record)


def _read_virtual_ip(line: Mapping[str, str], keepalived: Mapping[str, str]) -> VirtualIp | None:
    if not line["address"]:
        return None
    # If an earlier homelab has rebuilt the VM, the line about keepalived still names the previous disk.
    is_same_disk = line["volume"] != "" and keepalived["volume"] == line["volume"]
    version = int(keepalived["version"]) if is_same_disk else 1
    return VirtualIp(line["address"], int(line["id"]), line["volume"], version)


def _generation(line: Mapping[str, str]) -> str:
    return "" if line["generation"] == "none" else line["generation"]


def _read_image(line: Mapping[str, str]) -> KnownImage | None:
    return KnownImage(line["sum"], parse_time(line["when"])) if line["sum"] else None


def _downtime_to_json(downtime: Downtime) -> dict[str, object]:
    fields = {
        "boot_id": downtime.boot_id,
        "cordon": downtime.owns_cordon,
        "tag": downtime.owns_tag,
        "previous": dict(downtime.old_settings),
        "pending": dict(downtime.pending),
        "new_disks": dict(downtime.new_disks),
        "verify": downtime.needs_verification,
        "moves_to": downtime.moves_to,
    }
    return {key: value for key, value in fields.items() if value}


def _downtime_or_none(line: Mapping[str, str]) -> Downtime | None:
    """Return the downtime, or None if the line has no valid time.

    If only its details are damaged, a bare downtime is returned, which still protects the VM from a rebuild.
    """
    since = parse_time(line["when"])
    if since is None:
        return None
    downtime = Downtime(since, stays_off=line["stop"] != "")
    try:
        fields = safe_json.read(line["fields"])
        return downtime._replace(
            boot_id=str(fields.get("boot_id", "")),
            owns_cordon=bool(fields.get("cordon")),
            owns_tag=bool(fields.get("tag")),
            old_settings=_read_texts(fields.get("previous", {})),
            pending=_read_texts(fields.get("pending", {})),
            new_disks=_read_texts(fields.get("new_disks", {})),
            needs_verification=bool(fields.get("verify")),
            moves_to=str(fields.get("moves_to", "")),
        )
    except (ValueError, AttributeError):
        return downtime


def _read_texts(values: Mapping[str, object]) -> dict[str, str]:
    return {key: str(value) for key, value in values.items()}


def _rebuild_or_none(fields: str) -> Rebuild | None:
    try:
        return _rebuild_from_json(safe_json.read(fields))
    except (ValueError, KeyError, TypeError, AttributeError):
        return None


def _image_to_json(image: KnownImage) -> list[object]:
    return [image.sha256, image.published_at]


def _image_from_json(pair: Sequence[Any], name: str) -> KnownImage:
    plain_name = name if re.fullmatch(IMAGE_NAME_PATTERN, name) else ""
    return KnownImage(sha256=str(pair[0]), published_at=None if pair[1] is None else float(pair[1]), name=plain_name)


def _rebuild_to_json(rebuild: Rebuild) -> dict[str, object]:
    return {
        "at": format_time(rebuild.started_at),
        "drive": rebuild.slot,
        "disk": rebuild.old_slot_value,
        "was_running": rebuild.was_running,
        "is_new": rebuild.installs_new_os,
        "boot_id": rebuild.boot_id,
        "settings": dict(rebuild.settings),
        "image": _image_to_json(rebuild.image) if rebuild.image else None,
        "is_lost": rebuild.is_old_disk_lost,
        "generation": rebuild.generation,
        "host_key": rebuild.host_key,
        "copies_data": rebuild.copies_data,
        "copies_folders": rebuild.copies_host_paths,
        "setup_script": rebuild.setup_script,
        **({"image_name": rebuild.image.name} if rebuild.image and rebuild.image.name else {}),
        **({"keeps_values": True} if rebuild.keeps_values else {}),
        **({"ready_boot_id": rebuild.ready_boot_id} if rebuild.ready_boot_id else {}),
        **({"user_snippets": [change.old, change.new]} if (change := rebuild.snippet_change) else {}),
        **({"vendor_snippets": [change.old, change.new]} if (change := rebuild.vendor_change) else {}),
    }


def _rebuild_from_json(fields: Mapping[str, Any]) -> Rebuild:
    at = parse_time(fields["at"])
    image = fields["image"]
    if at is None:
        raise ValueError("it has no time")
    if not DRIVE_KEY.fullmatch(fields["drive"]):  # a rollback writes to this key, perhaps as root
        raise ValueError("it names no disk slot")

    return Rebuild(
        started_at=at,
        slot=str(fields["drive"]),
        old_slot_value=str(fields["disk"]),
        was_running=bool(fields["was_running"]),
        installs_new_os=bool(fields["is_new"]),
        boot_id=str(fields["boot_id"]),
        settings={str(key): None if text is None else str(text) for key, text in fields["settings"].items()},
        image=_image_from_json(image, str(fields.get("image_name", ""))) if image else None,
        is_old_disk_lost=bool(fields["is_lost"]),
        generation=str(fields.get("generation", "")),
        host_key=str(fields.get("host_key", "")),
        copies_data=bool(fields.get("copies_data")),
        copies_host_paths=bool(fields.get("copies_folders")),
        setup_script=str(fields.get("setup_script", "")),
        keeps_values=bool(fields.get("keeps_values")),
        snippet_change=_snippet_change_or_none(fields.get("user_snippets")),
        ready_boot_id=str(fields.get("ready_boot_id", "")),
        vendor_change=_snippet_change_or_none(fields.get("vendor_snippets")),
    )


def _snippet_change_or_none(pair: object) -> SnippetChange | None:
    match pair:
        case [str(old), str(new)] if all(re.fullmatch(SNIPPET_PATTERN, volume) for volume in (old, new) if volume):
            return SnippetChange(old, new)
    return None
