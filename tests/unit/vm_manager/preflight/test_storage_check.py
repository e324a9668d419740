"""The storage for a new VM must exist, accept disks, be active and have space before anything is written."""

from __future__ import annotations

import re
from contextlib import nullcontext
from typing import Any, cast
from unittest.mock import Mock

import pytest

from homelab.clients.proxmox.client import Proxmox
from homelab.errors import NodeFailed, Problem, Unreachable
from homelab.health_checker.findings.full_storage import judge_storage
from homelab.model import GIB, StorageState, Verdict, VmFacts, VolumeRow
from homelab.model.proxmox import StorageUsage
from homelab.vm_manager.preflight.storage import (
    check_image_storage,
    check_mounted,
    check_space,
    check_storage,
    content_commands,
)
from support.changes import replace
from unit.builders import HOST, STORAGE, node_config, node_facts, vm

LOCAL = replace(STORAGE, name="local", kind="dir", content=frozenset({"iso", "backup"}))
TANK = replace(STORAGE, name="tank", kind="dir")


class Disks:
    """The VM's partly written 50 GiB disk, and another that it no longer uses."""

    def __init__(self, used_bytes: int = 0, size_bytes: int = 50 * GIB, *, is_sparse: bool = True) -> None:
        self.own = VolumeRow("local-zfs:vm-107-disk-0", "images", size_bytes, 107, used_bytes)
        self.is_pool_sparse = is_sparse

    def is_sparse(self, _node: str, storage: str) -> bool:
        assert storage == "local-zfs"
        return self.is_pool_sparse

    def list_vm_disks(self, node: str, storage: str, vmid: int) -> tuple[VolumeRow, ...]:
        assert (node, storage, vmid) == ("pve1", "local-zfs", 107)
        return self.own, replace(self.own, volume="local-zfs:vm-107-disk-9")


def space(
    storage: StorageState,
    *,
    node: int = 1,
    old: VmFacts | None = None,
    image_bytes: int = 0,
    disks: Disks | None = None,
) -> Problem | None:
    return check_space(cast(Proxmox, disks or Disks()), node_config(node), storage, old, image_bytes)


@pytest.mark.parametrize(
    ("kind", "free_gib"),
    [("zfspool", 5), ("lvmthin", 5), ("dir", 5), ("lvm", 50)],
)
def test_thin_storage_needs_room_for_the_image_and_thick_storage_for_the_whole_disk(kind: str, free_gib: int) -> None:
    storage = replace(STORAGE, kind=kind, free_bytes=free_gib * GIB)

    assert check_storage(node_config(), (LOCAL, storage), {}) == storage
    space(storage)


@pytest.mark.parametrize(("kind", "free_gib", "needed"), [("zfspool", 2, "4"), ("lvm", 49, "50")])
def test_a_full_storage_is_refused(kind: str, free_gib: int, needed: str) -> None:
    with pytest.raises(NodeFailed) as refusal:
        space(replace(STORAGE, kind=kind, free_bytes=free_gib * GIB), node=2)

    assert refusal.value.what == "pve2: not enough space on storage local-zfs"
    assert refusal.value.why == f"{needed} GiB are needed, but only {free_gib} GiB are free"
    assert "IMG_STORAGE_2" in refusal.value.cure


@pytest.mark.parametrize(("image_gib", "free_gib", "fits"), [(10, 11, True), (10, 10.9, False), (2, 2.2, True)])
def test_a_thin_storage_needs_room_for_the_disk_in_the_image_and_a_tenth_more(
    image_gib: float, free_gib: float, fits: bool
) -> None:
    storage = replace(STORAGE, free_bytes=int(free_gib * GIB) + 1)
    if fits:
        space(storage, image_bytes=int(image_gib * GIB))
    else:
        with pytest.raises(NodeFailed, match=r"not enough space on storage local-zfs: 11 GiB are needed"):
            space(storage, image_bytes=int(image_gib * GIB))


@pytest.mark.parametrize(("kind", "held"), [("zfspool", "used_bytes"), ("lvm", "size_bytes")])
def test_only_disks_that_go_with_the_vm_count_as_free(kind: str, held: str) -> None:
    storage = replace(STORAGE, kind=kind, free_bytes=0)
    needed = {"used_bytes": 4 * GIB, "size_bytes": 50 * GIB}[held]

    space(storage, old=vm(), disks=Disks(**{held: needed}))
    with pytest.raises(NodeFailed, match="not enough space"):
        space(storage, old=vm(), disks=Disks(**{held: needed - 1}))


def test_a_disk_that_may_outgrow_a_thin_storage_is_reported() -> None:
    def told(free_gib: int) -> Problem | None:
        return space(replace(STORAGE, free_bytes=free_gib * GIB))

    assert told(50) is None
    assert "pve1: the VM's disk may grow to 50 GiB, but storage local-zfs has only 49 GiB free" in str(told(49))


@pytest.mark.parametrize(
    ("changes", "what", "cure"),
    [
        ({"name": "local-256-gb-zfs"}, "storage local-zfs does not exist", "Set IMG_STORAGE_2"),
        ({"is_enabled": False, "is_active": False}, "storage local-zfs is disabled", "Set IMG_STORAGE_2"),
        ({"content": frozenset({"rootdir"})}, "storage local-zfs does not accept VM disks",
         "To allow VM disks on it, run on any Proxmox host:\n  pvesm set local-zfs --content images,rootdir"),
        ({"is_active": False}, "storage local-zfs is not active", "To check it, run on pve2:\n  pvesm status"),
    ],
    ids=["missing", "disabled", "wrong-content", "inactive"],
)  # fmt: skip
def test_a_storage_that_cannot_hold_the_disk_is_refused_with_those_that_can(
    changes: dict[str, Any], what: str, cure: str
) -> None:
    there = (LOCAL, replace(STORAGE, **changes), TANK)
    with pytest.raises(NodeFailed) as refusal:
        check_storage(node_config(2), there, content_commands(there, [node_config(2)]))

    assert refusal.value.what == f"pve2: {what}"
    assert refusal.value.cure.startswith(cure)
    assert re.search(r"Set IMG_STORAGE_2 \(or STORAGE_2\) to one of: .*tank", refusal.value.cure)


@pytest.mark.parametrize(
    ("kind", "version", "disks", "command"),
    [
        ("dir", "9.2.11", "local", "pvesm set local --content backup,images,import,iso"),
        ("dir", "8.2.4", "local", "pvesm set local --content backup,images,iso"),
        ("dir", "8.4.1", "tank", "pvesm set local --content backup,import,iso"),
        ("zfspool", "9.2.11", "local", "pvesm set local --content backup,images,iso"),
    ],
)
def test_the_command_for_a_storage_allows_what_any_node_needs_there(
    kind: str, version: str, disks: str, command: str
) -> None:
    nodes = [node_config(), node_config(2, disk_storage=disks), node_config(3, disk_storage="off", is_enabled=False)]

    assert content_commands([replace(LOCAL, kind=kind)], nodes, version) == {"local": command}


class Root:
    """Root on a node, who can log in over SSH or not."""

    def __init__(self, *, logs_in: bool) -> None:
        self.logs_in = logs_in

    def root(self, _node: str) -> None:
        if not self.logs_in:
            raise Unreachable("SSH to pve1", "connection refused", "turn it on")


def check_image(content: str, version: str = "9.2.11", *, logs_in: bool = False) -> None:
    there = [replace(LOCAL, content=frozenset({content}))]
    pve = cast(Proxmox, Root(logs_in=logs_in))
    check_image_storage(pve, node_config(), there, content_commands(there, [], version))


def test_an_image_that_only_root_can_import_needs_ssh() -> None:
    check_image("import")
    check_image("iso", logs_in=True)
    with pytest.raises(NodeFailed, match="import the image without SSH: SSH to pve1: connection refused") as refusal:
        check_image("iso")
    assert (
        refusal.value.cure
        == "turn it on\nTo import it without SSH, run on any Proxmox host:\n  pvesm set local --content import,iso"
    )


def test_ssh_is_needed_if_proxmox_has_no_import_content() -> None:
    with pytest.raises(NodeFailed) as refusal:
        check_image("iso", "8.2.4")
    assert refusal.value.cure == "turn it on"


def test_zfs_pool_that_is_not_sparse_needs_room_for_the_whole_disk() -> None:
    storage = replace(STORAGE, kind="zfspool", free_bytes=54 * GIB)

    with pytest.raises(NodeFailed, match=r"55 GiB are needed, but only 54 GiB are free"):
        space(storage, disks=Disks(is_sparse=False))
    space(storage, old=vm(), disks=Disks(size_bytes=GIB, is_sparse=False))


def check_rebuild(
    kind: str, free_gib: int, *, is_sparse: bool, total_gib: int = 1000, is_renewal: bool = True
) -> Problem | None:
    """Check a rebuild that needs a 50 GiB disk."""
    storage = replace(STORAGE, kind=kind, free_bytes=free_gib * GIB, total_bytes=total_gib * GIB)
    pve = cast(Proxmox, Disks(is_sparse=is_sparse))
    return check_space(pve, node_config(1), storage, rebuilt=vm(), is_renewal=is_renewal)


@pytest.mark.parametrize(("kind", "needed_gib"), [("zfspool", 55), ("lvm", 50)])
def test_rebuild_on_a_thick_storage_needs_only_room_for_the_new_disk(kind: str, needed_gib: int) -> None:
    assert check_rebuild(kind, needed_gib, is_sparse=False) is None
    with pytest.raises(NodeFailed, match="not enough space"):
        check_rebuild(kind, needed_gib - 1, is_sparse=False)


@pytest.mark.parametrize(
    ("total_gib", "is_renewal", "headroom_gib"),
    [
        *((15, True, 8), (50, True, 10), (114, True, 20), (1000, True, 50)),
        *((15, False, 8), (50, False, 8), (114, False, 10), (1000, False, 25)),
    ],
)
def test_rebuild_leaves_an_absolute_amount_free_on_sparse_zfs(total_gib, is_renewal, headroom_gib) -> None:
    check_rebuild("zfspool", headroom_gib + 4, is_sparse=True, total_gib=total_gib, is_renewal=is_renewal)
    with pytest.raises(NodeFailed, match=f"keeps {headroom_gib} GiB of this pool free"):
        check_rebuild("zfspool", headroom_gib + 3, is_sparse=True, total_gib=total_gib, is_renewal=is_renewal)


@pytest.mark.parametrize(("is_renewal", "free_gib", "percent"), [(True, 204, 80), (False, 104, 90)])
def test_rebuild_may_not_fill_a_thin_pool_beyond_the_limit(is_renewal: bool, free_gib: int, percent: int) -> None:
    assert check_rebuild("lvmthin", free_gib, is_sparse=True, is_renewal=is_renewal) is None
    with pytest.raises(NodeFailed, match=f"thin pool to at most {percent}%"):
        check_rebuild("lvmthin", free_gib - 1, is_sparse=True, is_renewal=is_renewal)


@pytest.mark.parametrize("total_gib", [20, 54, 112, 141, 226, 455, 1800])
@pytest.mark.parametrize(
    ("kind", "is_sparse"), [("lvmthin", True), ("zfspool", True), ("zfspool", False), ("lvm", False), ("dir", True)]
)
def test_storage_has_a_warning_whenever_it_refuses_a_repair(kind: str, is_sparse: bool, total_gib: int) -> None:
    found = vm({"scsi20": "local-zfs:vm-107-disk-1,serial=homelab-data,size=34G"})
    pve = cast(Proxmox, Disks(is_sparse=is_sparse))
    refusals = 0

    for free_bytes in range(0, min(total_gib, 200) * GIB, GIB // 4):
        storage = replace(STORAGE, kind=kind, free_bytes=free_bytes, total_bytes=total_gib * GIB)
        usage = StorageUsage("pve1", "local-zfs", kind, False, storage.total_bytes - free_bytes, storage.total_bytes)
        try:
            check_space(pve, node_config(1), storage, rebuilt=found)
        except NodeFailed:
            refusals += 1
            assert judge_storage(usage, [node_facts(Verdict.HEALTHY, found)]), f"{free_bytes / GIB} GiB are free"

    assert refusals


@pytest.mark.parametrize(
    ("settings", "volumes", "root_free_bytes", "is_refused"),
    [
        pytest.param({"path": "/mnt/pve/tank"}, [], TANK.free_bytes, True, id="its drive is missing"),
        pytest.param({"path": "/mnt/tank"}, ["tank:1/vm-1-cloudinit.qcow2"], TANK.free_bytes, True, id="failed start"),
        pytest.param({"path": "/mnt/pve/tank"}, [], GIB, False, id="its drive is mounted"),
        pytest.param({"path": "/mnt/tank"}, ["tank:1/vm-1-disk-0.raw"], TANK.free_bytes, False, id="it is in use"),
        pytest.param({"path": "/mnt/tank", "is_mountpoint": "no"}, [], TANK.free_bytes, False, id="it has no drive"),
        pytest.param({"path": "/var/lib/vms"}, [], TANK.free_bytes, False, id="no drive is mounted there"),
    ],
)
def test_vm_is_not_created_in_the_empty_folder_of_a_drive(
    settings: dict[str, str], volumes: list[str], root_free_bytes: int, *, is_refused: bool
) -> None:
    pve = Mock(Proxmox)
    pve.host.return_value = HOST._replace(root_free_bytes=root_free_bytes)
    pve.storage_settings.return_value = [{"storage": "tank", **settings}]
    pve.storage_content.return_value = [VolumeRow(volume, "images", 1, 1) for volume in volumes]

    with pytest.raises(NodeFailed, match="tank is not mounted") if is_refused else nullcontext():
        check_mounted(pve, node_config(disk_storage="tank"), [TANK])
