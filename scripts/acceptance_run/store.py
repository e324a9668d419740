"""Creates and removes the test's store. A pool can have only one, so a pool that has a store is left alone."""

import shlex

from acceptance_run.result import Skipped
from acceptance_run.settings import DISK_GIB
from acceptance_run.workspace import Workspace
from homelab.clients.proxmox import backup_store
from homelab.clients.proxmox.backup_store import Store
from homelab.clients.ssh import checked
from homelab.context import Context
from homelab.errors import Problem, run_hint
from homelab.model import GIB
from homelab.volume_backups import stores
from homelab.volume_backups.archive_reader import ArchiveReader
from homelab.volume_backups.place_reader import PlaceReader

SIZE_GIB = DISK_GIB


def create(context: Context, workspace: Workspace) -> Store:
    """Give the pool of the test's VMs a store. Raises Failed, or Skipped before anything is changed."""
    context.cluster_lock.acquire()
    places = PlaceReader(ArchiveReader(context))
    store = _find(places)
    if store is None:
        raise Skipped("its disks are not on LVM-thin or ZFS")
    if _has_entry(places, store) or stores.has_volume(places, store):
        raise Skipped("the pool has a store already")
    if places.read_store(store).room_bytes < SIZE_GIB * GIB:
        raise Skipped("the pool has too little spare room")

    workspace.store_marker.touch()
    context.pve.run_backup_command(store.pool.host, backup_store.format_creation(store, SIZE_GIB * GIB))
    return store


def remove(context: Context, workspace: Workspace) -> None:
    """Remove the store if the test has created it, with the commands that homelab gives an owner. Raises Failed."""
    if not workspace.store_marker.exists():
        return

    context.cluster_lock.acquire()
    places = PlaceReader(ArchiveReader(context))
    store = _find(places)
    if store and _has_entry(places, store):
        _remove_if_empty(context, store)
    workspace.store_marker.unlink()


def _remove_if_empty(context: Context, store: Store) -> None:
    """After a killed test, the user's own schedule may have put a backup into it."""
    host = store.pool.host
    lines = backup_store.list_removal_lines(store)
    context.pve.run_backup_command(host, backup_store.format_creation(store, SIZE_GIB * GIB))  # it may be half made

    if checked.query(context.pve.root(host), ["ls", "-A", f"{store.path}/dump"]).stdout:
        cure = run_hint(f"To erase it with those files, run on {host}:", *lines)
        context.report.warn(Problem(f"the test's storage {store.name} stays", "it holds other files now", cure))
        return
    for line in lines:
        context.pve.run_backup_command(host, shlex.split(line))


def _find(places: PlaceReader) -> Store | None:
    block = places.context.config.nodes[0]
    return next((store for store in places.list_stores(block.home) if store.pool.name == block.disk_storage), None)


def _has_entry(places: PlaceReader, store: Store) -> bool:
    return bool(places.read_settings(store.name))
