"""Mapping the nodes, storages and bridges of a backup to those of a new Proxmox."""

import pytest

from homelab.cli.commands.init.hosts import DiscoveredNode
from homelab.cli.commands.init.prompts import Prompts
from homelab.cli.commands.restore.node_mapping import NameMapper, find_unapplied, map_to_new_nodes
from homelab.context.prompts import Prompter
from homelab.errors import CannotBegin
from homelab.k3s_manager.backup.manifest import Backup, Manifest, SavedNode, SavedVm, VolumeRecord
from homelab.model import BridgeState, StorageState
from homelab.model import ProxmoxHost as Host
from homelab.model.settings import Secret
from homelab.report import Report

AGENT = SavedNode("vm-a", False, ("192.0.2.21",), "uuid-a", SavedVm(1, "a", 100, {"name": "vm-a"}))
SERVER = SavedNode("vm-b", True, ("192.0.2.22",), "uuid-b", SavedVm(2, "b", 101, {"name": "vm-b"}))
BACKUP = Backup(Manifest(0, "vm-b", "v1.33.5+k3s1", "3.5.21", (), "", (AGENT, SERVER), ()), Secret(""), (), {})
OLD = {"NODE_1": "a", "STORAGE_1": "lvm", "NODE_2": "b.lan", "NODE_HOST_2": "192.0.2.2", "STORAGE_2": "lvm"}


def node(name, number, storage="lvm", bridge="vmbr0"):
    disks = StorageState(storage, "lvmthin", frozenset({"images"}), True, True, False, 1 << 40)
    return DiscoveredNode(name, f"192.0.2.{number}", f"192.0.2.{number}", disks, (BridgeState(bridge, True),), (disks,))


def placed(nodes, given="", off=(), **old):
    choices = NameMapper(Prompts(Prompter(Report()), True), dict(one.split("=") for one in given.split()))
    return {key: text for key, text in map_to_new_nodes(OLD | old, BACKUP, nodes, off, choices).items() if text}


@pytest.mark.parametrize(
    ("nodes", "old", "proposed"),
    [
        ([node("x", 1), node("y", 2)], {}, "b.lan=y a=x"),
        ([node("x", 1)], {}, "b.lan=x a=none"),
        ([node("a", 1)], {}, "b.lan=a a=none"),
        ([node("a", 1, "zfs"), node("b", 2, "zfs")], {}, "lvm=zfs"),
        ([node("a", 1, "zfs"), node("b", 2, "tank")], {}, "lvm=tank a:lvm=zfs"),
        ([node("a", 1), node("b", 2)], {"NETWORK_IFACES_1": "vmbr0, vmbr1"}, "vmbr1=none"),
    ],
    ids=["same-address", "server-first", "server-before-its-name", "asked-once", "for-one-node", "second-card"],
)
def test_nothing_is_guessed_and_the_suggested_options_are_accepted(nodes, old, proposed):
    with pytest.raises(CannotBegin) as refused:
        placed(nodes, **old)
    assert refused.value.cure.partition("add: ")[2].splitlines()[0].split()[1::2] == proposed.split()
    assert placed(nodes, proposed, **old)


def test_same_names_need_no_answer_and_a_node_that_is_off_keeps_its_place():
    found = placed([node("a", 7)], off=[Host("b", "192.0.2.8", False, False)], PVE_IPS="192.0.2.1")
    assert found == OLD | {"NODE_HOST_1": "192.0.2.7", "NODE_2": "b", "NODE_HOST_2": "192.0.2.8", "VM_NAME_2": "vm-b"}


def test_server_takes_the_only_node_from_an_agent_whose_entry_is_switched_off():
    found = placed([node("a", 1)], "b.lan=a a=none")
    assert [found[key] for key in ("NODE_1", "NODE_ENABLED_1", "NODE_2", "VM_NAME_2")] == ["a-gone", "0", "a", "vm-b"]


def test_vms_of_two_lost_nodes_share_a_spare_one():
    found = placed([node("x", 1, "zfs")], "a=x b.lan=x lvm=zfs", VMID_1="100", VMID_2="100")
    first = {"NODE_1": "x", "NODE_HOST_1": "192.0.2.1", "VM_NAME_1": "vm-a", "STORAGE_1": "zfs", "VMID_1": "100"}
    assert found == first | {"NODE_2": "x", "VM_NAME_2": "vm-b", "STORAGE_2": "zfs"}


def test_a_later_vm_with_a_storage_of_its_own_does_not_get_the_disk_storage_of_the_first():
    host = node("a", 1)
    host = host._replace(storages=(host.storage, host.storage._replace(name="fast")))
    found = placed([host], IMG_STORAGE_1="fast", NODE_2="a", NODE_HOST_2="", VM_NAME_2="vm-b")
    assert [found.get(key) for key in ("IMG_STORAGE_1", "STORAGE_2", "IMG_STORAGE_2")] == ["fast", "lvm", None]


def test_vms_of_one_node_move_together_with_the_storage_that_they_inherited():
    old = {"NODE_2": "a", "NODE_HOST_2": "", "STORAGE_2": "", "VM_NAME_2": "vm-b"}
    with pytest.raises(CannotBegin) as refused:
        placed([node("x", 1, "zfs"), node("y", 2)], **old)
    assert refused.value.cure.endswith("add: --place a=x --place lvm=zfs")
    found = placed([node("x", 1, "zfs"), node("y", 2)], "a=x lvm=zfs", **old)
    assert [found[key] for key in ("NODE_1", "NODE_2", "STORAGE_2")] == ["x", "x", "zfs"]


def test_vm_with_volumes_shares_the_only_node_instead_of_being_left_out():
    photos = VolumeRecord("pvc-1", "default/photos", "local", AGENT.name, "/data", "1Gi")
    backup = BACKUP._replace(manifest=BACKUP.manifest._replace(volumes=(photos,)))

    with pytest.raises(CannotBegin) as refused:
        map_to_new_nodes(OLD, backup, [node("x", 1)], (), NameMapper(Prompts(Prompter(Report()), True), {}))

    assert refused.value.cure.endswith("add: --place b.lan=x --place a=x")


def test_vm_that_is_newer_than_the_backup_keeps_the_name_of_its_archives_after_a_fire():
    choices = NameMapper(Prompts(Prompter(Report()), True), {}, keeps_all=True)

    found = map_to_new_nodes(OLD | {"NODE_3": "c", "STORAGE_3": "lvm"}, BACKUP, [node("x", 1)], (), choices)

    assert (found["NODE_3"], found["VM_NAME_3"]) == ("x", "k3s-vm-c")


def test_last_server_cannot_be_left_without_a_node():
    with pytest.raises(CannotBegin, match=r"cannot use --place b\.lan=none"):
        placed([node("x", 1)], "b.lan=none a=x")


def test_vlan_stays_on_the_new_bridge_and_a_lost_storage_for_the_image_is_left_out():
    old = {"NETWORK_IFACES_1": "vmbr0.40", "ISO_STORAGE_1": "nas"}
    found = placed([node("a", 1, bridge="br"), node("b", 2)], "vmbr0=br", **old)
    assert found["NETWORK_IFACES_1"] == "br.40" and not found.keys() & {"ISO_STORAGE_1", "NETWORK_IFACES_2"}


def with_spares(host):
    spare = node("", 0, "zfs", "br")
    return host._replace(storages=host.storages + spare.storages, bridges=host.bridges + spare.bridges)


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        ("b.lan=a", {"NODE_1": "a", "NODE_2": "a", "VM_NAME_2": "vm-b"}),
        ("a=b b.lan=a", {"NODE_1": "b", "NODE_2": "a"}),
        ("a=none", {"NODE_ENABLED_1": "0"}),
        ("lvm=zfs", {"STORAGE_1": "zfs", "STORAGE_2": "zfs"}),
        ("b:lvm=zfs", {"STORAGE_1": "lvm", "STORAGE_2": "zfs"}),
        ("vmbr0=br", {"NETWORK_IFACES_1": "br", "NETWORK_IFACES_2": "br"}),
    ],
)
def test_place_replaces_what_still_exists_and_is_recognized_in_the_result(given, expected):
    found = placed([with_spares(node("a", 1)), with_spares(node("b", 2))], given)

    places = dict(option.split("=") for option in given.split())
    assert found.items() >= expected.items()
    assert (find_unapplied(places, OLD, OLD), find_unapplied(places, OLD, found)) == (given.split(), [])


@pytest.mark.parametrize("given", ["nonsense=what", "a=what", "lvm=what", "a:lvm=what", "x:lvm=lvm", "vmbr0=none"])
def test_place_that_cannot_be_honoured_is_refused(given):
    with pytest.raises(CannotBegin, match=f"cannot use --place {given}"):
        placed([node("a", 1), node("b", 2)], given)


def test_proposed_options_leave_a_storage_alone_on_the_node_that_still_has_it():
    nodes = [with_spares(node("a", 1)), node("b", 2, "zfs")]
    with pytest.raises(CannotBegin) as refused:
        placed(nodes)

    found = placed(nodes, refused.value.cure.partition("add: ")[2].replace("--place", ""))

    assert (found["STORAGE_1"], found["STORAGE_2"]) == ("lvm", "zfs")


def test_vms_that_come_to_share_a_node_keep_their_different_vmids():
    found = placed([node("x", 1)], "a=x b.lan=x", VMID_1="100", VMID_2="101")

    assert (found["VMID_1"], found["VMID_2"]) == ("100", "101")
