"""A node that is cut off from its cluster, and what Proxmox HA does when a node dies."""

import json

import pytest

from pvelab.admin import SeedFailed


def read(lab, node, path):
    return json.loads(lab.shell(node, f"pvesh get {path} --output-format json"))


def view_of(lab, node):
    head, *members = read(lab, node, "/cluster/status")
    return head["quorate"], [member["name"] for member in members if member["online"]]


def test_node_that_is_cut_off_notices_late_and_keeps_its_old_list_of_vms(lab):
    lab.fault("cut-off", node="pve1", unnoticed=30)
    lab.shell("pve2", "qm create 200")

    assert view_of(lab, "pve1") == (1, ["pve1", "pve2", "pve3"])
    assert view_of(lab, "pve2") == (1, ["pve2", "pve3"])
    assert read(lab, "pve1", "/cluster/resources --type vm") == []
    for write in ("qm create 201", "pvesh create /pools --poolid new"):
        with pytest.raises(SeedFailed, match="no quorum"):
            lab.shell("pve1", write)
    lab.wait_until(lambda: view_of(lab, "pve1") == (0, ["pve1"]))


def test_ha_recovers_only_managed_vms_whose_disks_the_other_nodes_have(lab):
    lab.shell("pve3", "qm create 200; qm create 201 --scsi0 vmdata:1; qm create 202")
    lab.shell("pve3", "ha-manager add vm:200; ha-manager add vm:201; ha-manager add vm:202 --state ignored")
    assert read(lab, "pve3", "/nodes/pve3/qemu/202/status/current")["ha"] == {"managed": 0}

    lab.fault("node-down", node="pve3")

    lab.wait_until(lambda: lab.snapshot()["vms"][200]["status"] == "running")
    states = [(vm["node"], vm["hastate"]) for vm in read(lab, "pve1", "/cluster/resources --type vm")]
    assert states == [("pve1", "started"), ("pve1", "error"), ("pve3", "ignored")]


def test_last_node_regains_quorum_and_still_lists_the_vms_of_a_removed_node(lab):
    lab.shell("pve3", "qm create 200")
    lab.fault("node-down", node="pve2")
    lab.fault("node-down", node="pve3")
    with pytest.raises(SeedFailed, match="no quorum"):
        lab.shell("pve1", "pvecm delnode pve3")

    lab.shell("pve1", "pvecm expected 1; pvecm delnode pve3; pvecm expected 1")

    assert view_of(lab, "pve1") == (1, ["pve1"])
    assert [member["name"] for member in read(lab, "pve1", "/cluster/status")[1:]] == ["pve1", "pve2"]
    assert [row["node"] for row in read(lab, "pve1", "/cluster/resources") if row.get("vmid") == 200] == ["pve3"]


def reboot_first_node(lab):
    lab.lasting_fault("node-down", node="pve1")()


@pytest.mark.parametrize("cure", ["another node boots", "the quorum is forced"])
def test_boot_ends_a_forced_quorum_and_the_vms_wait_for_a_new_one(lab, cure):
    lab.shell("pve1", "qm create 200 --onboot 1")
    lab.fault("node-down", node="pve3")
    boot_second_node = lab.lasting_fault("node-down", node="pve2")
    lab.shell("pve1", "pvecm expected 1")

    reboot_first_node(lab)
    assert (view_of(lab, "pve1"), lab.snapshot()["vms"][200]["status"]) == ((0, ["pve1"]), "stopped")

    if cure == "another node boots":
        boot_second_node()
    else:
        lab.shell("pve1", "pvecm expected 1")
    assert lab.snapshot()["vms"][200]["status"] == "running"


def test_node_that_boots_while_it_is_cut_off_starts_its_vms_once_when_it_is_back(lab):
    lab.shell("pve1", "qm create 200 --onboot 1")
    with lab.passing_fault("cut-off", node="pve1"):
        reboot_first_node(lab)
        assert lab.snapshot()["vms"][200]["status"] == "stopped"
    assert lab.snapshot()["vms"][200]["status"] == "running"

    lab.shell("pve1", "qm stop 200")
    lab.fault("no-quorum")
    lab.clear_faults()
    assert lab.snapshot()["vms"][200]["status"] == "stopped"
