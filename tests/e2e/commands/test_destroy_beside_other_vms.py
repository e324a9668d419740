"""`destroy` and `delete-vm` where homelab has VMs that `.env` does not name."""

import json
import re
import shutil

from support.scenarios.harness import over_api_and_ssh
from support.scenarios.interruptions import killed
from support.scenarios.one_host import NO_BLOCKS
from support.scenarios.world import ready_members

YES = ("destroy", "--yes", "pve1")
WITHOUT_THIRD = {key: None for key in NO_BLOCKS if key.endswith("_3")}
ONLY_FIRST = {key: None for key in NO_BLOCKS if not key.endswith("_1")}
TEST_ENV = {
    **ONLY_FIRST,
    **dict.fromkeys(("MEMORY_RATIO_1", "KUBECONFIG", "K3S_EXISTING_NODE_IP")),
    "VM_NAME_1": "test-1",
    "VMID_1": "200",
    "VM_MEMORY_1": "2G",
}


def list_images(lab):
    """Return the images on the hosts. The notes of a VM name its image too."""
    return re.findall(r"\S+cloudimg\S+", str(lab.snapshot() | {"vms": None}))


def test_copy_of_env_with_other_names_deletes_nothing_and_keeps_the_token(lab, homelab):
    lab.reset("self-founded")
    real = homelab.home / "real.env"
    environment = lab.env_before_init | {"K3S_EXISTING_NODE_IP": ",".join(lab.k3s_servers.values())}
    assert homelab.without_file(environment, "--env", str(real), "init", lab.network.node(1), "--yes").exit_code == 0
    before = lab.snapshot()
    other_names = {f"VM_NAME_{number}": f"test-{number}" for number in (1, 2, 3)}

    run = homelab.with_file(shutil.copy(real, homelab.home / "test.env"), environment | other_names, *YES)

    assert run.exit_code == 0, run.text
    assert lab.snapshot() == before
    assert homelab.with_file(real, environment, "plan", "--via", "api").exit_code == 0


def test_interrupted_destroy_of_a_test_cluster_leaves_the_real_one_managed(lab, homelab):
    lab.reset("self-founded", servers=1)
    before = lab.snapshot()["vms"]
    test_env = lab.write_env(homelab.home / "test.env", **TEST_ENV)
    assert homelab.with_file(test_env, {}, "create-cluster").exit_code == 0
    images = list_images(lab)
    with killed("POST", "/nodes/pve1/qemu/200/status/stop", after=True):
        homelab.with_file(test_env, {}, *YES)

    assert homelab().exit_code == 0
    refused = homelab(*YES)
    resumed = homelab.with_file(test_env, {}, *YES)

    assert (refused.exit_code, f"--env {test_env} destroy" in refused.err) == (1, True), refused.text
    assert resumed.exit_code == 0, resumed.text
    assert lab.snapshot()["vms"].keys() == before.keys()
    assert list_images(lab) == images != []
    assert homelab("plan").exit_code == 0
    assert "has deleted the VMs of this setup" in homelab.with_file(test_env, {}).err


def test_destroy_that_1_8_1_left_unfinished_ends_without_the_other_cluster(lab, homelab, shared_clock):
    lab.reset("self-founded", servers=1)
    assert homelab().exit_code == 0
    before = lab.snapshot()

    for settings in (TEST_ENV, {}):
        with (homelab.state_folder() / "journal.jsonl").open("a") as journal:
            journal.write("\n" + json.dumps({"at": shared_clock.now(), "event": "destroying", "uuids": ["deleted"]}))
        (homelab.state_folder() / "destroyed").write_text("While this file exists, homelab does not create anything\n")

        run = homelab(*YES, **settings)

        assert (run.exit_code, "Cleared" in run.out) == (0, False), run.text
        assert lab.snapshot() == before
        assert homelab("plan").exit_code == 0


def test_vm_whose_block_was_removed_is_listed_last_and_deleted_even_after_a_kill(lab, homelab):
    lab.reset("self-founded")
    shown = homelab("destroy", "--dry-run", **WITHOUT_THIRD)
    with killed("DELETE", "/nodes/pve2/qemu/101", after=True):
        homelab(*YES, **WITHOUT_THIRD)

    run = homelab(*YES, **WITHOUT_THIRD)

    last_lines = r"not in \.env.*\n  VM k3s-vm-pve3 \(vmid=102\) on pve3\n.*homelab-keep.*\nNothing was changed\.\n$"
    assert re.search(last_lines, shown.out)
    assert run.exit_code == 0, run.text
    assert lab.snapshot()["vms"] == {}


@over_api_and_ssh
def test_vms_on_nodes_without_a_block_are_kept_and_the_listed_commands_delete_them(lab, homelab, via):
    lab.reset("healthy")

    run = homelab(*YES, **ONLY_FIRST)

    assert (run.exit_code, set(lab.snapshot()["vms"])) == (0, {101, 102}), run.text
    for words in re.findall(r"delete-vm pve\d \d+", run.out):
        force = ["--force"] if "101" in words else []  # one of the last two servers
        deleted = homelab(*words.split(), *force, "--yes", "--via", via, **ONLY_FIRST)
        assert deleted.exit_code == 0, deleted.text
    assert (lab.snapshot()["vms"], ready_members(lab)) == ({}, {"k3s-server"})
