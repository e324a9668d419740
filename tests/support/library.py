"""A photo library that does not compress, and the stores that take its backups."""

import re
from datetime import UTC, datetime
from functools import partial

from pvelab.lab import GIB
from pvelab.proxmox.rules import storages

SYSTEM_GIB = 8
"""What Ubuntu, k3s and the apps' images take beside the library."""


def hold(lab, host, gib):
    """The VM of this host now holds such a library beside its system, and its backups take no time."""
    (vm,) = (vm for vm in lab.snapshot()["vms"].values() if vm["node"] == host and "scsi20" in vm["config"])
    data_disk = vm["config"]["scsi20"].partition(",")[0]

    def fill(state, used_gib):
        state.timings.import_bytes_per_s = 1000 * GIB
        volumes = (volume for held in state.volumes.values() for volume in held.values())
        next(volume for volume in volumes if volume.volid == data_disk).used_bytes = int(used_gib * GIB)

    for used_gib in (0, gib + SYSTEM_GIB):  # or the old file would take room beside the new one
        lab.fault("pod-data", machine=vm["config"]["name"], gib=used_gib)
        lab.look(partial(fill, used_gib=used_gib))


def add_guest(lab, host, storage, size_gib, used_gib, vmid=200):
    """The owner creates another guest with a thin disk."""
    lab.shell(host, f"qm create {vmid} --name other{vmid} --memory 512 --scsi0 {storage}:{size_gib}")
    fill_guest(lab, used_gib, vmid)


def fill_guest(lab, gib, vmid=200):
    def fill(state):
        volumes = (volume for held in state.volumes.values() for volume in held.values())
        next(volume for volume in volumes if volume.name.startswith(f"vm-{vmid}-disk")).used_bytes = int(gib * GIB)

    lab.look(fill)


def measure_free_gib(lab, host, storage):
    def measure(state):
        return storages.room(state, storages.find(state, storage), state.nodes[host]).available_bytes / GIB

    return lab.look(measure)


def list_all_archives(lab):
    """Return the paths of homelab's archives on all live hosts, as HOST:PATH, the oldest first."""

    def find(state):
        nodes = (node for node in state.nodes.values() if node.is_up)
        return [f"{node.hostname}:{path}" for node in nodes for path in node.files.sizes() if "-homelab-" in path]

    return sorted((path for path in lab.look(find) if path.endswith(".zst")), key=lambda path: path.split("/")[-1])


def parse_time(path):
    """Return the Unix time in the name of one of homelab's archives."""
    text = re.search(r"\d{4}_[\d_]{5}-[\d_]{8}", path)[0]
    return datetime.strptime(text, "%Y_%m_%d-%H_%M_%S").replace(tzinfo=UTC).timestamp()


def change_store(lab, host, **fields):
    """Set these fields of the host's only store, such as `snapshots` or `shares_blocks`."""

    def change(state):
        (volume,) = state.nodes[host].own_files.stores.values()
        for name, value in fields.items():
            setattr(volume, name, value)

    lab.look(change)


def erase_stores(lab, host, pool):
    """Erase the volume but not its storage entry, as the reinstallation of one host of a cluster does."""
    lab.look(lambda state: state.nodes[host].own_files.drop_stores(pool))


def remove_xfsprogs(lab, host):
    lab.look(lambda state: setattr(state.nodes[host].own_files, "has_xfsprogs", False))
