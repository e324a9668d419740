"""--dry-run says what the run would say, and ends with its exit code."""

import json

import pytest

from support.scenarios.world import ONLY_PVE3, ready_members, when


def failed(run):
    """Return the failures in the result table."""
    outcomes = json.loads(run.out)["outcomes"]
    return {f"{one['what']}: {one['why']}" for one in outcomes if one["status"] == "failed"}


@pytest.mark.parametrize(("seed", "settings", "vm_count"), [("fresh", ONLY_PVE3, 1), ("healthy", {}, 3)])
def test_dry_run_names_vms_that_could_not_join_an_unresponsive_cluster(homelab, lab, via, seed, settings, vm_count):
    lab.reset(seed)
    lab.fault("server-off", machine="k3s-server")

    before = homelab("--dry-run", "--json", "--via", via, **settings)
    run = homelab("--json", "--via", via, **settings)

    assert (before.exit_code, run.exit_code) == (3, 3), before.text
    assert failed(before) == failed(run)
    assert len(failed(before)) == vm_count


@pytest.mark.core
def test_plan_says_the_same_as_a_dry_run(homelab, lab):
    lab.reset("stopped")

    planned = homelab("plan", "--node", "pve3", "--json")

    assert planned == homelab("--dry-run", "--node", "pve3", "--json")
    assert [node["action"] for node in json.loads(planned.out)["nodes"]] == ["replace"]
    assert lab.writes == []


CANNOT_JOIN = "warning: new VMs cannot join k3s: cannot read the k3s join token"


def test_new_vms_that_cannot_join_are_created_after_a_warning(homelab, lab):
    lab.fault("server-token", how="missing")

    planned = homelab("plan", "--node", "pve3")
    run = homelab("--node", "pve3")

    assert [one.err.count(CANNOT_JOIN) for one in (planned, run)] == [1, 1], run.text
    assert run.err.index(CANNOT_JOIN) < run.err.index("pve3: create: ")
    assert [vm["node"] for vm in lab.snapshot()["vms"].values()] == ["pve3"]
    assert run.exit_code == 3


def test_new_vm_joins_if_the_obstacle_has_gone_by_then(homelab, lab):
    lab.fault("server-token", how="missing")
    when(lab, lambda: lab.snapshot()["vms"], lab.clear_faults)

    run = homelab("--node", "pve3")

    assert run.exit_code == 0, run.text
    assert CANNOT_JOIN in run.err
    assert ready_members(lab) == {"k3s-server", "k3s-vm-pve3"}


def test_dry_run_of_create_cluster_shows_storage_network_and_role_and_changes_nothing(lab, homelab):
    lab.reset("bare")

    run = homelab("create-cluster", "--dry-run", K3S_EXISTING_NODE_IP=None)

    assert (run.exit_code, lab.writes) == (0, []), run.text
    assert "  Storage: vmdata\n  Network: bridge vmbr0, address from DHCP\n  Role: k3s server\n" in run.out
    assert run.out.endswith(" create-cluster\n")
    assert not homelab.state_folder().exists()


def test_every_dry_run_says_once_that_nothing_was_changed(lab, homelab):
    lab.reset("self-founded")
    assert homelab("backup").exit_code == 0
    check_backup = ("restore", "--rollback", "latest")
    commands = [(), ("backup",), ("stop", "pve3"), ("delete-vm", "k3s-vm-pve3"), ("destroy",), check_backup]

    runs = {words: homelab(*words, "--dry-run") for words in commands}

    assert {words: run.text.count("Nothing was changed") for words, run in runs.items()} == dict.fromkeys(commands, 1)
    assert runs[check_backup].out.endswith("The backup is intact, and it fits this cluster.\nNothing was changed.\n")


def test_dry_run_adds_no_sentence_to_json_quiet_output_or_a_refusal(lab, homelab):
    lab.reset("self-founded")

    assert json.loads(homelab("backup", "--dry-run", "--json").out)["dry_run"] is True
    assert homelab("stop", "pve3", "--dry-run", "--quiet").out == ""
    refused = homelab("create-cluster", "--dry-run")
    assert (refused.exit_code, refused.out) == (1, "")
