"""What VM_OPTIONS writes to a VM, what it refuses, and which saved options a restore sets."""

import pytest

from homelab.changes.vm_options import compare
from homelab.config.build import RawValues, build
from homelab.model import VmConfig
from homelab.model.change import Impact
from homelab.model.settings import Via, VmOption
from homelab.operations.restore.hardware import is_portable, list_losses
from homelab.planning.options import option_rules
from homelab.planning.options.option_rules import find_edits, with_edits

VM = VmConfig(
    {
        "agent": "1",
        "boot": "order=scsi0",
        "cores": "4",
        "memory": "4096",
        "hostpci0": "0000:01:00,rombar=0",
        "ide2": "tank:vm-100-cloudinit,media=cdrom",
        "machine": "pc-i440fx-9.0",
        "net0": "virtio=BC:24:11:00:00:0A,bridge=vmbr0,rate=12.5",
        "scsi0": "tank:vm-100-disk-0,discard=on,size=16G",
        "scsi1": "tank:vm-100-disk-2,size=300G",
        "scsi20": "tank:vm-100-disk-1,serial=homelab-data,size=84G",
        "startup": "order=2,up=30",
        "tags": "homelab;k3s",
        "usb0": "host=1a6e:089a",
    }
)


def read_block(options):
    return build(RawValues({"NODE_1": "pve1", "STORAGE_1": "tank", "VM_OPTIONS": options}), Via.SSH).nodes[0]


@pytest.mark.parametrize(
    ("options", "edits"),
    [
        ("--tags K3S --agent enabled=yes --startup 2 --machine pc --hostpci0 host=01:00 --usb0 0x1A6E:089A", {}),
        ("--bios seabios --numa 0 --hotplug usb,disk,network --scsi0 backup=1,ssd=0", {}),
        ("--net0 macaddr=bc:24:11:00:00:0a,rate=12.50 --scsi1 other:5,format=qcow2", {}),
        ("--balloon 0 --tags gpu", {"balloon": "0", "tags": "gpu;homelab;k3s"}),
        ("--scsi0 ssd=on", {"scsi0": "tank:vm-100-disk-0,discard=on,size=16G,ssd=1"}),
        ("--scsi1 tank:300,backup=0", {"scsi1": "tank:vm-100-disk-2,size=300G,backup=0"}),
        ("--scsi2 tank:8 --efidisk0 tank:1,efitype=4m", {"scsi2": "tank:8", "efidisk0": "tank:1,efitype=4m"}),
        ("--net0 e1000,mtu=1", {"net0": "e1000=BC:24:11:00:00:0A,bridge=vmbr0,rate=12.5,mtu=1"}),
        ("--agent fstrim_cloned_disks=1", {"agent": "1,fstrim_cloned_disks=1"}),
        ("--hostpci0 mapping=gpu", {"hostpci0": "mapping=gpu"}),
        ("--machine q35", {"machine": "q35", "ide2": "", "scsi30": "tank:cloudinit"}),
        ("--bios ovmf --scsi30 tank:1", {"bios": "ovmf", "scsi30": "tank:1", "ide2": "", "scsi29": "tank:cloudinit"}),
    ],
)
def test_only_what_differs_is_written_and_only_once(options, edits):
    block = read_block(options)
    assert find_edits(block.options, VM) == edits
    assert list(option_rules.find_conflicts(block, 100, VM, edits)) == []
    assert find_edits(block.options, with_edits(VM, edits)) == {}


def test_card_that_changes_to_dhcp_loses_its_gateway():
    vm = with_edits(VM, {"ipconfig1": "ip=192.0.2.5/24,gw=192.0.2.1,ip6=auto"})
    assert find_edits(read_block("--ipconfig1 ip=dhcp").options, vm) == {"ipconfig1": "ip=dhcp,ip6=auto"}


@pytest.mark.parametrize("value", ["gw=192.0.2.1", "ip=dhcp,gw=192.0.2.1", "ip6=auto,gw6=2001:db8::1"])
def test_gateway_without_a_static_address_is_refused(value):
    vm = with_edits(VM, {"net1": "virtio,bridge=vmbr1"})
    (problem,) = option_rules.find_conflicts(read_block(f"--ipconfig1 {value}"), 100, vm, {"ipconfig1": value})
    assert "needs a static address" in problem.why


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ("--hostpci1 mapping=gpu,pcie=1", "q35"),
        ("--hostpci1 pcie=0", "host= or mapping="),
        ("--numa1 memory=64", "cpus="),
        ("--virtio1 none,media=cdrom", "ide, sata or scsi"),
        ("--scsi2 tank:1,media=cdrom", "not a size"),
        ("--balloon 8192", "4096 MiB"),
        ("--sockets 4", "only 8 threads"),
        ("--vcpus 5", "which is 4"),
        ("--hugepages 2", "NUMA"),
        ("--hotplug disk,memory", "memory hotplug needs NUMA"),
        ("--net1 mtu=9000", "no network card net1"),
        ("--scsi2 ssd=1", "no disk in scsi2"),
        ("--scsi1 /dev/sdb", "never detaches"),
        ("--scsi2 tank:vm-100-disk-0", "another slot"),
        ("--scsi20 serial=mine", "serial number"),
        ("--scsi2 tank:1,serial=homelab-data", "serial number"),
        ("--scsi0 ro=1", "writable"),
        ("--scsi0 mbps=5,mbps_rd=3", "speed limit"),
        ("--scsi2 tank:1 --protection 1", "protected"),
    ],
)
def test_option_that_cannot_work_is_refused(options, words):
    block = read_block(options)
    conflicts = option_rules.find_conflicts(block, 100, VM, find_edits(block.options, VM))
    (problem,) = (*conflicts, *option_rules.find_size_conflicts(block, VM, 8))
    assert words in problem.why


@pytest.mark.parametrize(
    ("options", "needs_root"),
    [
        ("--hostpci1 mapping=gpu --usb1 spice --serial1 socket --scsi2 tank:1 --rng0 /dev/urandom", False),
        ("--hostpci0 mapping=gpu", True),  # it replaces an unmapped device
        ("--hostpci1 mapping=gpu,romfile=a.rom", True),
        ("--usb1 1-2", True),
        ("--serial1 /dev/ttyS0", True),
        ("--scsi2 /dev/disk/by-id/ata-X", True),
        ("--affinity 0-3", True),
    ],
)
def test_root_is_needed_only_where_proxmox_demands_it(options, needs_root):
    assert option_rules.needs_root(find_edits(read_block(options).options, VM), VM) is needs_root


@pytest.mark.parametrize(
    ("tags", "ip_config", "is_refused"),
    [
        ("homelab;homelab-server", "ip=dhcp", True),
        ("terraform", "ip=dhcp", True),
        ("homelab;homelab-server", "ip=192.0.2.5/24", False),
        ("homelab;homelab-agent", "ip=dhcp", False),
    ],
)
def test_server_keeps_its_mac_address_under_dhcp(tags, ip_config, is_refused):
    block = read_block("--net0 macaddr=BC:24:11:00:00:0B")
    vm = with_edits(VM, {"tags": tags, "ipconfig0": ip_config})
    assert any(option_rules.find_conflicts(block, 100, vm, find_edits(block.options, vm))) is is_refused


def test_each_change_shows_its_difference_and_takes_the_gentlest_step():
    block = read_block("--tags gpu --scsi0 discard=ignore --args '-spice password=x' --net0 macaddr=BC:24:11:00:00:0B")
    assert [(change.old, change.new, change.impact) for change in compare(block, VM)] == [
        ("", "gpu", Impact.NONE),
        ("discard=on", "discard=ignore", Impact.VM_RESTART),
        ("", "(not shown)", Impact.VM_RESTART),
        ("macaddr=BC:24:11:00:00:0A", "macaddr=BC:24:11:00:00:0B", Impact.VM_RESTART),
    ]


@pytest.mark.parametrize(("disk", "count"), [("tank:300", 0), ("tank:400", 1), ("other:300", 1)])
def test_size_or_storage_that_an_existing_disk_lacks_is_reported(disk, count):
    assert len(list(option_rules.list_unused_sizes(read_block(f"--scsi1 {disk}"), VM))) == count


@pytest.mark.parametrize(
    ("name", "value", "on_same_host", "elsewhere"),
    [
        ("hostpci0", "mapping=gpu", True, True),
        ("usb0", "host=1a6e:089a", True, False),
        ("hostpci0", "0000:01:00", False, False),
        ("args", "-S", False, False),
        ("hookscript", "local:snippets/a.sh", False, False),
        ("balloon", "0 --numa 1", False, False),
    ],
)
def test_restore_sets_only_what_is_safe_on_the_host(name, value, on_same_host, elsewhere):
    option = VmOption(name, value, "")
    assert is_portable(option, is_same_host=True) is on_same_host
    assert is_portable(option, is_same_host=False) is elsewhere


def test_restore_lists_a_lost_card_and_the_data_of_a_declared_disk():
    saved = with_edits(VM, {"net1": "virtio=BC:24:11:00:00:0C,bridge=vmbr7"})
    card, disk = list_losses(read_block("--scsi1 tank:300"), saved, VM)
    assert "net1" in card.what
    assert "the data on the disk scsi1" in disk.what


@pytest.mark.parametrize(
    ("options", "is_refused"),
    [
        ("--hostpci1 02:00", True),
        ("--scsi2 /dev/sdb", True),
        ("--hostpci0 01:00,rombar=1 --hostpci1 mapping=gpu --scsi2 /dev/disk/by-id/ata-X --scsi3 tank:3", False),
    ],
)
def test_migrated_vm_gets_no_device_by_its_address_on_the_old_host(options, is_refused):
    block = read_block(options)._replace(name="pve2", migrated_from="pve1")

    assert any(option_rules.find_conflicts(block, 100, VM, find_edits(block.options, VM))) is is_refused
