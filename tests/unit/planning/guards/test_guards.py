"""The guards against deleting a VM, each with its fix."""

from __future__ import annotations

from typing import Any

import pytest

from homelab.model import Attachments, Guard, K3sFacts, VmConfig, VmFacts
from homelab.planning.guards.k3s import k3s_guards
from homelab.planning.guards.overrides import respected_by_force_delete, respected_by_force_replace
from homelab.planning.guards.proxmox import duplicate_disk_guards, find_user_drives, proxmox_guards, rebuild_guards
from unit.builders import vm

NAME = "k3s-vm-pve1"


def guards_of(found: VmFacts, **attached: Any) -> tuple[Guard, ...]:
    return proxmox_guards(found, NAME, Attachments(**attached))


def test_an_ordinary_vm_may_be_deleted() -> None:
    assert guards_of(vm()) == ()


@pytest.mark.parametrize(
    ("values", "sentence", "cure"),
    [
        ({"template": "1"}, "it is a template", "VM_NAME_n"),
        ({"protection": "1"}, "it is protected in Proxmox", "qm set 107 --protection 0"),
        ({"name": "database"}, "its name is database, not k3s-vm-pve1", "VM_NAME_n"),
        ({"name": ""}, "its name is (none), not k3s-vm-pve1", "VM_NAME_n"),
        (
            {"scsi1": "tank:vm-107-disk-1,size=18T"},
            "it has the additional disk scsi1 (tank:vm-107-disk-1)",
            "qm disk move",
        ),
        ({"virtio0": "tank:vm-107-disk-1"}, "it has the additional disk virtio0 (tank:vm-107-disk-1)", "qm disk move"),
        (
            {"unused0": "local-zfs:vm-107-disk-3"},
            "it has the additional disk unused0",
            "--target-vmid OTHER --target-disk scsi1",
        ),
        ({"scsi1": "tank:vm-200-disk-0"}, "it has the additional disk scsi1", "qm set 107 --delete scsi1"),
        ({"scsi1": "/dev/disk/by-id/ata-1"}, "it has the additional disk scsi1", "qm set 107 --delete scsi1"),
        (
            {"hostpci0": "0000:01:00,pcie=1"},
            "it uses host hardware (hostpci0: 0000:01:00,pcie=1)",
            "qm set 107 --delete hostpci0",
        ),
        (
            {"usb1": "host=18d1:9302,usb3=1"},
            "it uses host hardware (usb1: host=18d1:9302,usb3=1)",
            "qm set 107 --delete usb1",
        ),
        ({"virtiofs0": "media"}, "it uses host hardware (virtiofs0: media)", "qm set 107 --delete virtiofs0"),
        ({"serial1": "/dev/ttyUSB0"}, "it uses host hardware (serial1: /dev/ttyUSB0)", "qm set 107 --delete serial1"),
        (
            {"parallel0": "/dev/parport0"},
            "it uses host hardware (parallel0: /dev/parport0)",
            "qm set 107 --delete parallel0",
        ),
    ],
)
def test_guarded_config_blocks_deletion(values: dict[str, str], sentence: str, cure: str) -> None:
    (guard,) = guards_of(vm(values))

    assert guard.sentence.startswith(sentence)
    assert cure in guard.cure


@pytest.mark.parametrize(
    ("status", "sentence", "cure"),
    [
        ({"lock": "backup"}, "it is locked (backup)", "qm unlock 107"),
        ({"lock": "rollback"}, "it is locked (rollback)", "qm unlock 107 && qm rollback 107 SNAPSHOT"),
        ({"is_ha_managed": True}, "it is managed by Proxmox HA", "ha-manager set vm:107 --state started"),
    ],
)
def test_guarded_status_blocks_deletion(status: dict[str, Any], sentence: str, cure: str) -> None:
    (guard,) = guards_of(vm(**status))

    assert guard.sentence == sentence
    assert cure in guard.cure


@pytest.mark.parametrize(
    ("attached", "sentence", "cure"),
    [
        ({"has_snapshots": True}, "it has snapshots", "qm delsnapshot 107"),
        ({"replication_jobs": ("107-0",)}, "it is replicated (107-0)", "pvesr delete 107-0"),
        (
            {"firewall": ("rules", "enable")},
            "it has its own firewall settings (rules, enable)",
            "/etc/pve/firewall/107.fw",
        ),
        ({"acl_paths": ("/vms/107",)}, "it has its own permissions", "pveum acl list"),
    ],
)
def test_attachments_block_deletion(attached: dict[str, Any], sentence: str, cure: str) -> None:
    (guard,) = guards_of(vm(), **attached)

    assert guard.sentence == sentence
    assert cure in guard.cure


@pytest.mark.parametrize(
    ("unread", "command"),
    [
        ("has_snapshots", "qm listsnapshot 107"),
        ("replication_jobs", "pvesr list"),
        ("firewall", "cat /etc/pve/firewall/107.fw"),
        ("acl_paths", "pveum acl list"),
        ("current_config", "qm config 107 --current"),
    ],
)
def test_unreadable_facts_block_deletion(unread: str, command: str) -> None:
    (guard,) = guards_of(vm(), **{unread: None})

    assert "cannot be read" in guard.sentence
    assert command in guard.cure


def test_hardware_pending_removal_blocks_deletion() -> None:
    present = VmConfig({"boot": "order=scsi0", "scsi0": "a:b", "scsi1": "tank:vm-107-disk-1", "usb0": "host=1"})

    sentences = [guard.sentence for guard in guards_of(vm({"scsi0": "a:b", "usb0": "host=1"}), current_config=present)]

    assert sentences == [
        "it has the additional disk scsi1 (tank:vm-107-disk-1)",
        "it uses host hardware (usb0: host=1)",
    ]


def test_every_reason_is_given_at_once() -> None:
    sentences = [guard.sentence for guard in guards_of(vm({"protection": "1", "usb0": "host=1"}), has_snapshots=True)]

    assert sentences == ["it is protected in Proxmox", "it uses host hardware (usb0: host=1)", "it has snapshots"]


def test_vm_name_is_case_insensitive() -> None:
    assert guards_of(vm({"name": "K3s-VM-pve1"})) == ()


@pytest.mark.parametrize(
    "values",
    [
        {"efidisk0": "local-zfs:vm-107-disk-1,size=1M", "tpmstate0": "local-zfs:vm-107-disk-2,size=4M"},
        {"ide0": "none,media=cdrom"},
        {"boot": "", "bootdisk": "scsi0"},
        {"boot": "order=net0;scsi0"},
        {"scsi0": "file=local-zfs:vm-107-disk-0,size=50G"},
        {"scsi1": "local-zfs:vm-107-disk-0"},
        {"scsi2": "tank:vm-9999-pvc-5bc58ec7,backup=0", "scsi3": "nas:9999/vm-9999-pvc-0380.raw"},
    ],
    ids=["efi-and-tpm", "empty-cd-drive", "old-bootdisk-key", "network-first", "file-as-a-key", "twice", "of-a-pod"],
)
def test_boot_disk_and_firmware_disks_are_not_data(values: dict[str, str]) -> None:
    assert find_user_drives(vm(values).config) == ()


def test_every_disk_counts_as_data_if_the_boot_disk_is_unknown() -> None:
    assert [drive.key for drive in find_user_drives(vm({"boot": "order=net0"}).config)] == ["scsi0"]


def test_only_the_first_bootable_disk_is_the_boot_disk() -> None:
    found = vm({"boot": "order=scsi1;scsi0", "scsi1": "local-zfs:vm-107-disk-1"})

    assert [drive.key for drive in find_user_drives(found.config)] == ["scsi0"]


def test_force_lifts_all_but_template_protection_and_lock() -> None:
    found = vm({"template": "1", "protection": "1", "hostpci0": "0000:01:00", "scsi1": "t:d", "name": "x"}, lock="move")
    stays = respected_by_force_delete(guards_of(found, has_snapshots=True, acl_paths=None))

    assert [guard.sentence for guard in stays] == [
        "it is a template",
        "it is protected in Proxmox",
        "it is locked (move)",
    ]


def test_forced_rebuild_does_not_override_cluster_guards() -> None:
    found = vm({"tags": "homelab;homelab-agent", "scsi1": "t:d", "protection": "1"})
    stays = respected_by_force_replace((*guards_of(found), *k3s_guards(found, K3sFacts(is_wanted=False))))

    assert [guard.sentence for guard in stays] == [
        "it is protected in Proxmox",
        "it has joined a k3s cluster, but K3S_EXISTING_NODE_IP is not set",
    ]


def test_user_additions_block_a_rebuild_unless_it_is_requested() -> None:
    """Proxmox gives a new data disk the name of an old OS disk that was deleted."""
    deleted = "homelab: old system disk tank:vm-107-disk-1 (32G), replaced 2026-12-23T04:26:40Z"
    disks = {"scsi1": "tank:vm-107-disk-1", "unused0": "tank:vm-107-disk-0"}
    found = vm({**disks, "hostpci0": "0000:01:00", "description": deleted})

    guarded = rebuild_guards(found, NAME, Attachments())

    assert [guard.sentence for guard in guarded] == [
        "it has the additional disk scsi1 (tank:vm-107-disk-1)",
        "it uses host hardware (hostpci0: 0000:01:00)",
    ]
    assert all("rebuild k3s-vm-pve1" in guard.cure for guard in guarded)
    assert rebuild_guards(found, NAME, Attachments(), is_named=True) == ()


@pytest.mark.parametrize(
    ("values", "slots"),
    [
        ({}, []),
        ({"scsi1": "local-zfs:vm-107-disk-0"}, ["scsi1"]),
        ({"ide0": "local-zfs:vm-107-disk-0"}, ["ide0"]),
        ({"scsi1": "t:a", "scsi2": "t:a", "scsi3": "t:a"}, ["scsi2", "scsi3"]),
        ({"ide0": "local:iso/a.iso,media=cdrom", "ide1": "local:iso/a.iso,media=cdrom"}, []),
        ({"unused0": "local-zfs:vm-107-disk-0"}, []),
    ],
    ids=["not-at-all", "boot-disk", "boot-disk-in-an-earlier-slot", "data", "cd", "unused"],
)
def test_disk_that_is_plugged_in_twice_stays_where_the_vm_needs_it(values: dict[str, str], slots: list[str]) -> None:
    found = [guard.cure for guard in duplicate_disk_guards(vm(values))]

    assert found == [f"To detach the duplicate, run on pve1:\n  qm set 107 --delete {slot}" for slot in slots]


def test_unused_disk_does_not_block_a_rebuild_because_no_os_sees_it() -> None:
    assert rebuild_guards(vm({"unused0": "tank:vm-107-disk-3"}), NAME, Attachments()) == ()


@pytest.mark.parametrize(("tags", "is_kept"), [("homelab-unfinished", False), ("homelab", True)])
def test_lock_of_a_creation_blocks_deletion_unless_homelab_has_left_it(tags: str, is_kept: bool) -> None:
    assert bool(guards_of(vm({"tags": tags}, lock="create"))) is is_kept


def test_disk_that_is_detached_only_at_the_next_start_is_to_be_moved_to_another_vm() -> None:
    present = VmConfig({**vm().config.values, "scsi1": "tank:vm-107-disk-1"})

    (guard,) = guards_of(vm(), current_config=present)

    assert "qm disk move 107 scsi1" in guard.cure


def test_protection_does_not_block_a_rebuild_because_no_disk_is_deleted() -> None:
    assert rebuild_guards(vm({"protection": "1"}), NAME, Attachments()) == ()
