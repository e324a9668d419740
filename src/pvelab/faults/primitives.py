"""The building blocks of faults. Each one registers its own reversal."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Literal

from pvelab.guest.guests import NotRunning
from pvelab.proxmox.rules import ha, power, storages
from pvelab.proxmox.state import Capacity, Node, Storage
from pvelab.shell.files import FileSystem, Mounted

if TYPE_CHECKING:
    from pvelab.network.listener import Listener
    from pvelab.site import Site

Service = Literal["api", "ssh"]
PVE = "/etc/pve"


async def close_port(site: Site, node: Node, service: Service, mode: Literal["refused", "hang"] = "refused") -> None:
    """Nothing listens at a node's API or SSH, or with mode=hang connections time out."""
    setattr(node, service, "hangs" if mode == "hang" else "refuses")
    site.repairs.append(lambda: setattr(node, service, "answers"))
    await close_listener(site, (site.listeners.api if service == "api" else site.listeners.ssh)[node.hostname], mode)


async def power_off(site: Site, node: Node, mode: Literal["refused", "hang"] = "refused") -> None:
    """Cut the power of a node and its VMs. Clients never learn the result of work in progress."""
    site.listeners.cut(node.hostname)
    power.node_went_down(site.world, node)
    ha.fence_later(site.world, node)
    site.repairs.append(lambda: power.node_came_up(site.world, node))
    await close_port(site, node, "api", mode)
    await close_port(site, node, "ssh", mode)


async def close_listener(site: Site, listener: Listener, mode: Literal["refused", "hang"] = "refused") -> None:
    """Close a listener, or with mode=hang, make its connections time out."""
    await (listener.hang() if mode == "hang" else listener.close())
    site.repairs.append(listener.open)


async def close_guest_port(site: Site, hostname: str) -> None:
    """Close the SSH port of a guest until the fault is cleared or the guest boots again."""
    listener = site.guests.listener_of(hostname)
    if listener is None:
        return

    async def reopen() -> None:
        if site.guests.listener_of(hostname) is listener:  # a later boot has its own
            await listener.open()

    await listener.close()
    site.repairs.append(reopen)


def show_foreign(site: Site, node: Node) -> None:
    """Make a node's API present a certificate from another CA."""
    site.listeners.show_foreign(node.hostname, True)
    site.repairs.append(partial(site.listeners.show_foreign, node.hostname, False))


def renew_certificate(site: Site, node: Node, file: str) -> None:
    """Make a node's API present a new certificate, stored under this name in its directory in /etc/pve."""
    path, files = f"/nodes/{node.hostname}/{file}", site.world.pve
    before = files.read(path) if files.is_file(path) else None
    files.provide(path, site.identity.foreign[node.hostname].certificate_pem, mode=0o640)
    site.repairs.append(lambda: files.remove(path) if before is None else files.provide(path, before, mode=0o640))
    show_foreign(site, node)


def unmount_config(site: Site, node: Node) -> None:
    """Unmount a node's cluster file system, which leaves /etc/pve empty."""
    if not node.has_config:
        return
    files = node.files
    shared = files.shared.pop(PVE)
    own = {path: files.pop_entry(path) for path in files.below(PVE)}
    node.has_config = False

    def mount() -> None:
        node.has_config, files.shared[PVE] = True, shared
        for path, entry in own.items():
            files.put_entry(path, entry)

    site.repairs.append(mount)


def fill_machine(site: Site, hostname: str, left_bytes: int) -> None:
    """Limit the free space of all file systems of a machine, and of all storages if it is a node."""
    node = site.world.nodes.get(hostname)
    if node is None:
        try:
            fill_files(site, site.machine(hostname).files, left_bytes)
        except (KeyError, NotRunning):
            return
        return
    fill_files(site, node.files, left_bytes)
    for storage in storages.all_storages(site.world).values():
        if storages.is_on(storage, node) and not storage.is_disabled:
            fill_storage(site, node, storage, left_bytes)


def fill_files(site: Site, files: FileSystem, left_bytes: int) -> None:
    """Limit the free space of all file systems of a machine."""
    for one in dict.fromkeys([files, *(mount.files for mount in files.mounts)]):
        for mounted in one.mounted:
            _take(site, mounted, one.usage(mounted.point).available_bytes - left_bytes)


def fill_storage(site: Site, node: Node, storage: Storage, left_bytes: int) -> None:
    """Limit the free space of a node's storage."""
    room = storages.room(site.world, storage, node)
    is_folder = storages.in_folder(storage)
    holder = node.files.usage(storage.path).mounted if is_folder else site.world.capacities[storages.key(storage, node)]
    _take(site, holder, room.available_bytes - left_bytes)


def _take(site: Site, holder: Mounted | Capacity, wanted_bytes: int) -> None:
    taken_bytes = max(0, wanted_bytes)
    holder.other_bytes += taken_bytes
    site.repairs.append(lambda: setattr(holder, "other_bytes", holder.other_bytes - taken_bytes))
