"""Finds the volumes and host paths that only one VM has, and the disks that they are on. Pure."""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from homelab.clients.proxmox.parsers import AgentFileSystem
from homelab.guest.storage.paths import is_below
from homelab.k3s_manager.cluster.parsers import KubeObject
from homelab.k3s_manager.workloads.local_data import (
    STORAGE_SYSTEM_DIRS,
    Labels,
    claim_of,
    only_node_of,
    place_pods,
    volume_path,
)
from homelab.model import Drive, VmConfig
from homelab.planning.os_disks.attached_os import list_extra_drives
from homelab.planning.specification.data_disk import find_data_drive
from homelab.state.vm_notes import parse_time

K3S_DIR = "/var/lib/rancher"


class AppData(NamedTuple):
    """A local volume or a host path."""

    title: str
    """Such as `the volume apps/db`."""
    path: str
    created_at: float = 0
    """In Unix seconds, or 0 if unknown. An older backup does not contain it."""

    @property
    def is_replica(self) -> bool:
        """Whether it belongs to a storage system such as Longhorn, which a backup of one VM cannot bring back."""
        return is_below(self.path, STORAGE_SYSTEM_DIRS)


def find_app_data(
    nodes: Mapping[str, Labels], volumes: Sequence[KubeObject], pods: Sequence[KubeObject]
) -> dict[str, list[AppData]]:
    """Return the data on each Node, volumes first. A hostPath volume without node affinity is where its pods are."""
    placed = place_pods(nodes, pods, volumes)
    users = defaultdict(set)
    for pod in placed:
        for claim in pod.claims:
            users[claim].add(pod.node)

    found = defaultdict(list)
    for volume in sorted(volumes, key=claim_of):
        if volume.get("status", {}).get("phase") != "Bound" or not volume_path(volume):
            continue
        homes = {only_node_of(volume, nodes)} if "nodeAffinity" in volume["spec"] else users[claim_of(volume)]
        created_at = parse_time(volume["metadata"].get("creationTimestamp", "")) or 0
        for home in homes:
            found[home].append(AppData(f"the volume {claim_of(volume)}", volume_path(volume), created_at))

    for node, path in sorted({(pod.node, path) for pod in placed for path in (*pod.directories, *pod.files)}):
        found[node].append(AppData(f"the host path {path}", path))
    return dict(found)


def find_main_drive(config: VmConfig) -> Drive | None:
    """Return the disk on which k3s creates volumes: the data disk, or the OS disk of a VM without one."""
    return find_data_drive(config) or config.system_drive


def find_drive(config: VmConfig, file_systems: Sequence[AgentFileSystem], path: str) -> Drive | None:
    """Return the disk that holds this path, going by the guest agent's `file_systems`.

    If that cannot be told, return a disk without backups that the path may be on, so that it never counts as saved.
    """
    mounts = [one for one in file_systems if is_below(path, [one.mount_point])]
    mount = max(mounts, key=lambda one: len(one.mount_point), default=None)
    if is_below(path, [K3S_DIR]) and (mount is None or mount.mount_point == "/"):
        return find_main_drive(config)
    if mount and mount.mount_point == "/":
        return config.system_drive
    if mount and (drive := find_mounted_drive(config, mount)):
        return drive

    identified = [find_mounted_drive(config, one) for one in file_systems]
    doubtful = (drive for drive in list_extra_drives(config) if not drive.is_backed_up and drive not in identified)
    return next(doubtful, find_main_drive(config))


def find_mounted_drive(config: VmConfig, file_system: AgentFileSystem) -> Drive | None:
    """Return the disk of a file system. Only with a VirtIO SCSI controller is its unit the number of its slot."""
    has_slots_as_units = config.values.get("scsihw", "").startswith("virtio-scsi")
    return config.drive(f"scsi{file_system.scsi_unit}") if has_slots_as_units else None
