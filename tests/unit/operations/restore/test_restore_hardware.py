"""The Proxmox options that a restored VM gets from the backup, and those that it is said to lack."""

from unittest.mock import Mock

import pytest

from homelab.config.build import RawValues, build
from homelab.model import BridgeState
from homelab.model.settings import Via
from homelab.operations.restore.hardware import is_portable, list_losses, with_saved_hardware
from unit.builders import HOST, STORAGE, vm
from unit.contexts import context
from unit.operations.restore.inventories import member

ISO = {"ide0": "local:iso/tools.iso,media=cdrom,size=1G"}
DISK = {"scsi1": "tank:vm-107-disk-2,size=300G"}


def read_block(options):
    return build(RawValues({"NODE_1": "pve1", "STORAGE_1": "local-zfs", "VM_OPTIONS": options}), Via.SSH).nodes[0]


def equip(options, saved_values):
    """Return the block for a host with Proxmox VE 8.0, the bridges vmbr0 to vmbr2, and no mappings."""
    pve = Mock()
    pve.host.return_value = HOST
    pve.release.return_value = "8.0"
    pve.storages.return_value = pve.all_storages.return_value = [STORAGE]
    pve.bridges.return_value = [BridgeState(f"vmbr{number}", True) for number in range(3)]
    return with_saved_hardware(context(pve), read_block(options), member(1, saved_values).vm)


@pytest.mark.parametrize(
    ("options", "name", "saved", "expected"),
    [
        ("--startup order=1", "vga", "qxl,memory=32", {"qxl", "memory=32"}),
        ("--vga memory=64", "vga", "qxl,memory=32", {"qxl", "memory=64"}),
        ("--efidisk0 local-zfs:1", "efidisk0", "tank:vm-107-disk-3,efitype=4m,size=1M", {"local-zfs:1"}),
        ("", "virtiofs0", "media", None),
    ],
    ids=["saved", "env-wins", "declared-efi-disk", "too-new-for-the-host"],
)
def test_saved_option_fills_in_what_env_leaves_open_if_the_host_supports_it(options, name, saved, expected):
    values = {option.name: set(option.value.split(",")) for option in equip(options, {name: saved}).options}

    assert values.get(name) == expected


@pytest.mark.parametrize(
    ("saved", "kept"), [(["vmbr1", "vmbr2"], ["vmbr1", "vmbr2"]), (["vmbr1", "vmbr7", "vmbr2"], ["vmbr1"])]
)
def test_further_network_cards_are_kept_up_to_the_first_missing_bridge(saved, kept):
    cards = {f"net{slot}": f"virtio=BC:24:11:00:00:0{slot},bridge={name}" for slot, name in enumerate(saved, 1)}

    assert list(equip("", cards).bridges[1:]) == kept


@pytest.mark.parametrize(
    ("saved", "options", "said"),
    [
        (ISO, "", "--ide0 local:iso/tools.iso,media=cdrom"),
        (ISO, "--ide0 local:iso/other.iso,media=cdrom", None),
        ({"tpmstate0": "tank:vm-107-disk-4,size=4M,version=v2.0"}, "", "the TPM state of k3s-vm-pve1"),
        (DISK, "--scsi1 tank:vm-107-disk-2", None),
    ],
)
def test_medium_or_disk_is_reported_as_lost_unless_env_provides_it(saved, options, said):
    losses = list_losses(read_block(options), vm(saved).config, vm().config)

    assert [said in loss.what for loss in losses] == ([True] if said else [])


@pytest.mark.parametrize(
    ("options", "is_same_host", "is_safe"),
    [
        ("--hostpci0 0000:01:00.0", True, False),
        ("--hostpci0 mapping=gpu", False, True),
        ("--usb0 host=1-2", True, True),
        ("--usb0 host=1-2", False, False),
    ],
)
def test_address_that_may_now_be_a_disk_of_the_host_is_not_passed_through(options, is_same_host, is_safe):
    (option,) = read_block(options).options

    assert is_portable(option, is_same_host=is_same_host) is is_safe
