"""Which kind of disk a storage is on, from answers shaped as in the source of pve-storage."""

from types import SimpleNamespace

import pytest

from homelab.clients.proxmox.disks import DiskKind, find_slowest, read_disk_kinds, read_storage_disks
from homelab.clients.proxmox.parsers import parse_bridges, parse_vlans
from homelab.errors import Refused
from homelab.model import GIB, StorageState

BY_ID = "/dev/disk/by-id"
DISKS = [
    {
        "devpath": "/dev/nvme0n1",
        "type": "nvme",
        "wwn": "eui.0025385b",
        "serial": "S4EW",
        "by_id_link": f"{BY_ID}/nvme-S",
    },
    {"devpath": "/dev/nvme0n1p3", "type": "partition", "parent": "/dev/nvme0n1", "used": "LVM", "size": 900 * GIB},
    {"devpath": "/dev/sda", "type": "hdd", "wwn": "0x5000c500a", "serial": "ZA12", "by_id_link": f"{BY_ID}/ata-HDD"},
    {"devpath": "/dev/sdb", "type": "usb", "wwn": "unknown", "serial": "NA8F"},
    {"devpath": "/dev/sdb1", "type": "partition", "parent": "/dev/sdb", "used": "ext4", "size": 1000 * GIB},
    {"devpath": "/dev/sdc", "type": "unknown", "wwn": "unknown", "serial": "unknown"},
]


@pytest.mark.parametrize(
    ("devices", "kind"),
    [
        (["/dev/nvme0n1p3"], DiskKind.SSD),
        (["/dev/sda"], DiskKind.HARD_DISK),
        ([f"{BY_ID}/ata-HDD-part1"], DiskKind.HARD_DISK),
        ([f"{BY_ID}/wwn-0x5000c500a-part1"], DiskKind.HARD_DISK),
        ([f"{BY_ID}/nvme-eui.0025385b-part3"], DiskKind.SSD),
        ([f"{BY_ID}/nvme-Samsung_SSD_S4EW_1-part3"], DiskKind.SSD),
        ([f"{BY_ID}/usb-Seagate_NA8F-0:0-part1"], DiskKind.USB),
        (["/dev/nvme0n1p3", "/dev/sda"], DiskKind.HARD_DISK),
        (["/dev/sda", "/dev/sdc"], DiskKind.HARD_DISK),
        (["/dev/nvme0n1p3", "/dev/sdc"], None),
        ([f"{BY_ID}/wwn-0x5000c500ab"], None),
        ([f"{BY_ID}/scsi-unknown"], None),
        (["/dev/mapper/crypt"], None),
        ([], None),
    ],
)
def test_slowest_device_decides_under_any_of_its_names(devices, kind):
    assert find_slowest(devices, DISKS) is kind


def tree(name, *children):
    return {"name": name, "children": [{"name": child} if isinstance(child, str) else child for child in children]}


ANSWERS = {
    "list": DISKS,
    "lvm": tree("", tree("pve", "/dev/nvme0n1p3")),
    "zfs/tank": tree("tank", tree("tank", tree("mirror-0", "/dev/sda")), tree("cache", "/dev/sdb1")),
    "zfs/fast": tree("fast", tree("fast", "/dev/nvme0n1p3"), tree("spares", "/dev/sda")),
}
SETTINGS = {
    "local": ("dir", {"path": "/var/lib/vz"}),
    "local-lvm": ("lvmthin", {"vgname": "pve"}),
    "tank": ("zfspool", {"pool": "tank/vms"}),
    "fast": ("zfspool", {"pool": "fast"}),
    "exported": ("zfspool", {"pool": "gone"}),
    "backups": ("dir", {"path": "/mnt/pve/backups"}),
    "nas": ("nfs", {"path": "/mnt/pve/nas"}),
}


def read(answers):
    def disks(_node, listing, _params=None):
        if listing not in answers:
            raise Refused("GET", "refused", status=500)
        return answers[listing]

    settings = [{"storage": name, **options} for name, (_, options) in SETTINGS.items()]
    storages = [
        StorageState(name, one[0], frozenset(), True, True, False, 0, 983 * GIB) for name, one in SETTINGS.items()
    ]
    return read_disk_kinds(SimpleNamespace(disks=disks, storage_settings=lambda _: settings), "pve1", storages)


def test_only_the_devices_with_a_storages_data_count():
    assert read(ANSWERS) == {
        "local": DiskKind.SSD,
        "local-lvm": DiskKind.SSD,
        "tank": DiskKind.HARD_DISK,
        "fast": DiskKind.SSD,
        "backups": DiskKind.USB,
    }


@pytest.mark.parametrize("answer", [None, "text", 5, [5], {"children": 5}, {"children": [{"name": []}]}])
@pytest.mark.parametrize("listing", ["list", "lvm"])
def test_malformed_answer_means_unknown(listing, answer):
    kinds = read({**ANSWERS, listing: answer})

    assert "local-lvm" not in kinds
    assert ("tank" in kinds) is (listing == "lvm")


@pytest.mark.parametrize(
    ("row", "names"),
    [
        ({"iface": "vmbr0.30", "type": "vlan"}, ["vmbr0.30"]),
        ({"iface": "vlan30", "type": "vlan", "vlan-raw-device": "vmbr0", "vlan-id": "30"}, ["vmbr0.30"]),
        ({"iface": "mgmt", "type": "OVSIntPort", "ovs_bridge": "vmbr1", "ovs_tag": 5}, ["vmbr1.5"]),
        ({"iface": "mgmt", "type": "OVSIntPort", "ovs_bridge": "vmbr1"}, ["vmbr1"]),
        ({"iface": "vmbr0", "type": "bridge"}, []),
    ],
)
def test_vlan_interface_is_named_after_its_bridge(row, names):
    assert [vlan.name for vlan in parse_vlans([row], "pve1")] == names


@pytest.mark.parametrize(
    ("row", "is_internal"),
    [({"bridge_ports": "eno1"}, False), ({"bridge_ports": ""}, True), ({}, True), ({"type": "vnet"}, False)],
)
def test_bridge_without_ports_is_internal(row, is_internal):
    assert parse_bridges([{"iface": "vmbr1", "type": "bridge", **row}], "pve1")[0].is_internal is is_internal


@pytest.mark.parametrize(
    ("data_storage", "changes", "separate"),
    [
        pytest.param("local-lvm", {}, {"tank", "backups", "dataset"}, id="on the system disk"),
        pytest.param("tank", {}, {"backups"}, id="on a second disk"),
        pytest.param("local-lvm", {"backups": 94}, {"tank", "dataset"}, id="share is not mounted"),
        pytest.param("local-lvm", {"local": 983}, {"tank", "dataset"}, id="root is a partition"),
        pytest.param("exported", {}, set(), id="unknown disk"),
    ],
)
def test_storage_is_on_another_disk_only_if_that_is_known(data_storage, changes, separate):
    def disks(_node, listing, _params=None):
        if listing not in ANSWERS:
            raise Refused("GET", "refused", status=500)
        return ANSWERS[listing]

    known = SETTINGS | {"dataset": ("dir", {"path": "/tank/dump"}), "on-root": ("dir", {"path": "/backup"})}
    sizes = {"local": 94, "on-root": changes.get("local", 94), "backups": 983} | changes
    storages = [
        StorageState(name, kind, frozenset(), True, True, kind == "nfs", 0, sizes.get(name, 500) * GIB)
        for name, (kind, _) in known.items()
    ]
    settings = [{"storage": name, **options} for name, (_, options) in known.items()]
    pve = SimpleNamespace(disks=disks, storage_settings=lambda _: settings, storages=lambda _: storages)

    assert read_storage_disks(pve, "pve1").list_apart_from(data_storage) == separate


def test_no_disk_is_known_on_a_host_whose_storage_local_is_disabled():
    pve = SimpleNamespace(disks=lambda *_: [], storage_settings=lambda _: [], storages=lambda _: [])

    assert read_storage_disks(pve, "pve1").overlap("backups", "local-lvm") is None
