"""Downloads the cluster's state and the settings from the off-site copy, and says what they bring back. Read-only."""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import pyrage

from homelab.clients.proxmox.backups import LastBackup
from homelab.clients.proxmox.offsite_repository import DamagedCopy, Repository
from homelab.clients.proxmox.queries import ProxmoxQueries
from homelab.errors import CannotBegin
from homelab.k3s_manager.backup.encryption import AGE_HEADERS, read_plaintext
from homelab.k3s_manager.backup.manifest import Backup
from homelab.k3s_manager.backup.retention import ENCRYPTED_SUFFIX
from homelab.model import VmFacts
from homelab.model.offsite import VOLUME_PREFIX, Contents, Copy
from homelab.model.sizes import format_bytes
from homelab.operations.restore.checks import NOT_RESTORED
from homelab.runtime.durations import format_rough_duration
from homelab.vm_manager.removal.lost_vms import STATUS_ON_DEAD_HOST
from homelab.volume_backups.offsite import copies, saved_settings
from homelab.volume_backups.offsite.saved_settings import SavedSettings

MAX_TRIED = 5
"""How many copies of the state or the settings are tried, because a new host does not know which are damaged."""


class SavedHome(NamedTuple):
    contents: Contents
    backup: Backup
    state_name: str
    state_content: bytes
    """The file of `backup`, which is not encrypted."""
    was_encrypted: bool
    settings: SavedSettings
    are_settings_older: bool
    """Their newest copy is damaged."""


def download(repository: Repository, now: float) -> SavedHome:
    """Return the newest state and settings that can be read. Raises Failed."""
    contents = repository.read_contents()
    states = _fetch_newest_first(repository, copies.select_states(contents.whole), now)
    opened = ((copy, _decrypt(repository, contents.claims, content)) for copy, content in states)
    state, content = next((pair for pair in opened if pair[1]), (None, b""))
    all_settings = copies.select_settings(contents.whole)
    fetched, settings = next(_fetch_newest_first(repository, all_settings, now), (None, b""))
    if state is None or not settings:
        why = "that repository has no whole copy of a cluster's state and settings"
        raise CannotBegin(NOT_RESTORED, why, "Check the address. A new repository gets them within a day.")

    name = state.name.removesuffix(ENCRYPTED_SUFFIX)
    backup = read_plaintext(Path(name), content)
    are_older = copies.find_newest(all_settings, now) not in (fetched, None)
    return SavedHome(contents, backup, name, content, name != state.name, saved_settings.parse(settings), are_older)


def require_archives(home: SavedHome, volumes: Sequence[str]) -> None:
    """Raise CannotBegin unless the repository has each of these archives."""
    known = {VOLUME_PREFIX + copy.name for copy in copies.select_archives(home.contents.whole)}
    if unknown := sorted(set(volumes) - known):
        cure = "To list its archives, replace --backup with --dry-run."
        raise CannotBegin(NOT_RESTORED, f"the off-site copy has no archive {unknown[0]}", cure)


def describe(home: SavedHome, pve: ProxmoxQueries, now: float) -> Iterator[str]:
    """Yield a sentence for the cluster's state, and one for each VM that has a copy or had data."""
    manifest = home.backup.manifest
    yield f"The cluster's state is from {format_rough_duration(max(now - manifest.created_at, 0))} ago."
    if home.are_settings_older:
        yield "The newest copy of your settings is damaged, so an older one is used."

    has_one_server = sum(member.is_server for member in manifest.members) == 1
    sizes = {VOLUME_PREFIX + copy.name: copy.size_bytes for copy in home.contents.whole}
    for member in manifest.members:
        last = LastBackup()
        if saved := member.vm:
            vm = VmFacts(saved.node, saved.vmid, STATUS_ON_DEAD_HOST, saved.config)
            last = copies.find_last(pve, home.contents.whole, vm, now)
        lost = sorted(volume.title for volume in manifest.volumes if volume.node == member.name and volume.path)
        if last.saved_at:
            age = format_rough_duration(max(now - last.saved_at, 0))
            yield f"The newest copy of {member.name} is {age} old, and has {format_bytes(sizes[last.volume])}."
            if member.is_server and has_one_server:
                yield "That VM is the only server, so the cluster returns to the state that its copy has."
        elif lost:
            yield f"{member.name} has no off-site copy, so the data of {', '.join(lost)} does not come back."

    archived = {copies.read_vm_config(copy).name for copy in copies.select_archives(home.contents.whole)}
    for name in sorted(archived - {member.name for member in manifest.members}):
        yield f"{name} has a copy, but is not in that state. It comes back only if your settings have it."


def _fetch_newest_first(repository: Repository, candidates: Sequence[Copy], now: float) -> Iterator[tuple[Copy, bytes]]:
    newest_first = sorted(candidates, key=lambda copy: (copy.saved_at <= now, copy.saved_at), reverse=True)
    for copy in newest_first[:MAX_TRIED]:
        with suppress(DamagedCopy):
            yield copy, repository.fetch(copy)


def _decrypt(repository: Repository, claims: Sequence[Copy], content: bytes) -> bytes:
    """Return the backup in the clear, or nothing. It may be older than the last claim, so each one's key is tried."""
    if not content.startswith(AGE_HEADERS):
        return content
    for claim in reversed(claims):
        with suppress(pyrage.DecryptError, DamagedCopy):
            key = pyrage.x25519.Identity.from_str(repository.fetch(claim).decode())
            return bytes(pyrage.decrypt(content, [key]))
    return b""
