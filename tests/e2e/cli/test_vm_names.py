"""Every command accepts a VM's node, name or VMID."""

import json

import pytest

from pvelab.lab import Action
from support.scenarios.world import asked, limited_token, twin

NAMES = ("pve3", "k3s-vm-pve3", "102")


@pytest.fixture(autouse=True)
def healthy(lab):
    lab.reset("healthy")


@pytest.mark.parametrize(
    "words", [("status",), ("plan",), ("plan", "--node"), ("plan", "renew"), ("undo", "--yes"), ("data-disk",)]
)
def test_command_accepts_every_kind_of_vm_name(homelab, words):
    by_node, by_name, by_vmid = (homelab(*words, name) for name in NAMES)

    assert "k3s-vm-pve3" in by_node.text
    assert "k3s-vm-pve2" not in by_node.text
    assert by_node.exit_code == by_name.exit_code == by_vmid.exit_code != 2
    assert by_node.out == by_name.out == by_vmid.out


def test_vm_to_rebuild_can_be_named_by_vmid(homelab):
    nodes = json.loads(homelab("plan", "--json", "--replace", "102").out)["nodes"]

    assert [node["node"] for node in nodes if node["size"]] == ["pve3"]


@pytest.mark.parametrize("words", [("--replace",), ("renew",), ("ssh",), ("delete-vm", "--yes", "--force")])
def test_vmid_of_a_foreign_vm_is_refused_and_managed_vms_are_listed(lab, homelab, words):
    twin(lab, 150, "pve3", "nas")
    before = lab.snapshot()["vms"]

    run = homelab(*words, "150")

    assert run.exit_code == 2
    assert "no VM or host is named 150" in run.err
    assert "k3s-vm-pve3 (102)" in run.err
    assert "nothing was contacted" not in run.err
    assert lab.snapshot()["vms"] == before


def test_vmid_of_a_copy_with_the_same_name_never_means_the_original(lab, homelab):
    twin(lab, 150, "pve3", "k3s-vm-pve3")
    lab.wait_until(lambda: '"k3s-vm-pve3"' in lab.shell("pve1", "pvesh get /cluster/resources --output-format json"))

    assert homelab("--replace", "150").exit_code == 2
    assert homelab("--replace", "150", VMID_3="102").exit_code == 2


def test_vmid_that_env_has_needs_no_further_request(lab, homelab):
    homelab("plan", "pve3", VMID_3="102")
    by_node = len(lab.requests)
    homelab("plan", "102", VMID_3="102")

    assert len(lab.requests) == 2 * by_node


@pytest.mark.parametrize("words", [("k3s-vm-pve3",), ("102",), ("pve3", "k3s-vm-pve3"), ("pve3", "--force", "102")])
def test_vm_is_deleted_by_each_name(lab, homelab, words):
    run = homelab("delete-vm", *words, "--yes")

    assert run.exit_code == 0, run.text
    assert sorted(lab.snapshot()["vms"]) == [100, 101]


def test_node_alone_deletes_its_vm_only_after_a_question(lab, homelab):
    in_a_script = homelab.delete("pve3", "--yes")
    assert in_a_script.exit_code == 2
    assert "delete-vm k3s-vm-pve3 --yes" in in_a_script.err
    assert 102 in lab.snapshot()["vms"]

    assert homelab.delete("pve3", answer="k3s-vm-pve3").exit_code == 0
    assert 102 not in lab.snapshot()["vms"]
    again = homelab.delete("k3s-vm-pve3", "--yes")
    assert (again.exit_code, again.out) == (3, "VM k3s-vm-pve3 does not exist, so there is nothing to delete.\n")


def test_vm_of_another_node_than_the_one_named_is_not_deleted(lab, homelab):
    run = homelab("delete-vm", "pve1", "k3s-vm-pve3", "--yes")

    assert run.exit_code == 1
    assert "102 is VM k3s-vm-pve3, which is on pve3, not on pve1" in run.err
    assert lab.writes == []


def test_vm_hidden_from_the_token_is_not_reported_as_absent(lab, homelab):
    token = limited_token(lab, without="/")

    run = homelab("--via", "api", "delete-vm", "k3s-vm-pve3", "--yes", API_TOKEN=token)

    assert run.exit_code == 1, run.text
    assert "does not exist" not in run.text


def test_invalid_key_of_the_node_is_named(homelab):
    run = homelab("ssh", "pve3", CPU_RATIO_3="much")

    assert run.exit_code == 1
    assert "CPU_RATIO_3" in run.err


def test_vmid_is_not_called_unknown_where_the_vms_cannot_be_listed(lab, homelab):
    broken = Action("altered", alter=lambda _: b"<html>")
    lab.on_request(lambda arrival: broken if asked(arrival) == "GET /cluster/resources" else None)

    run = homelab("plan", "102")

    assert run.exit_code == 1
    assert "no VM or host is named" not in run.err
