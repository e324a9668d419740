"""`stop`, `start` and `restart`, and what other commands do about a VM that is stopped on purpose."""

import json
import shutil

import pytest

from support.scenarios.long_waits import with_sparse_polling
from support.scenarios.world import NAME, address_of, all_ready, k3s, nodes_with_running_vm, vm_on

SECOND = "k3s-vm-pve2"


def lasting_state(lab):
    """Return what must be the same after a stop and a start."""
    configs = [vm["config"] for vm in lab.snapshot()["vms"].values()]
    vms = [(config["scsi0"], config["tags"], "on purpose" in config["description"]) for config in configs]
    return vms, k3s(lab)["nodes"]


def test_host_is_rebooted_between_stop_and_start(lab, homelab):
    lab.reset("self-founded")
    before = lasting_state(lab)

    stop = homelab("stop", "pve2")

    assert (stop.exit_code, "2 of 3 servers remain" in stop.text) == (0, True), stop.text
    assert k3s(lab)["nodes"][SECOND]["unschedulable"]
    assert "homelab-keep" in vm_on(lab, "pve2")[1]["config"]["tags"]
    assert "would lose quorum" in homelab("--replace", NAME).err
    assert homelab("--cron").exit_code == 0
    assert "stopped on purpose" in homelab("status").text
    for words in (["renew"], ["upgrade"], ["restart", "pve3"]):
        refused = homelab(*words)
        assert (refused.exit_code, f"start {SECOND}" in refused.err) == (1, True), refused.text
    assert "--yes" in homelab("stop", "pve3").err
    assert nodes_with_running_vm(lab) == ["pve1", "pve3"]

    lab.fault("node-down", node="pve2")
    for name, exit_code in (("run", 0), ("prune", 0), ("doctor", 1)):
        run = homelab(name)
        assert (run.exit_code, "stopped on purpose" in run.text) == (exit_code, True), run.text
    lab.clear_faults()

    assert homelab("start", "pve2").exit_code == 0
    assert lasting_state(lab) == before


def test_other_servers_are_found_after_a_first_command_that_stops_the_only_listed_one(lab, homelab):
    lab.reset("self-founded")
    assert homelab("stop", "pve1").exit_code == 0

    run = homelab("backup")

    assert run.exit_code == 0, run.text


def test_stop_of_the_server_that_kubectl_uses_gives_the_command_that_switches_it(lab, homelab):
    lab.reset("self-founded")
    assert homelab("kubeconfig").exit_code == 0
    config = homelab.home / ".kube/config"
    first = f"//{address_of(lab, 'pve1')}:"
    assert first in config.read_text()

    stop = homelab("stop", "pve1")

    assert (stop.exit_code, "lab.env kubeconfig" in stop.text) == (0, True), stop.text
    assert (homelab("kubeconfig").exit_code, first in config.read_text()) == (0, False)


def test_run_on_another_machine_cleans_up_after_a_start_in_proxmox(lab, homelab, tmp_path):
    lab.reset("healthy")
    before = lasting_state(lab)
    assert homelab("stop", "102").exit_code == 0
    shutil.rmtree(tmp_path / "state")
    lab.shell("pve3", "qm start 102")
    lab.wait_until(lambda: all_ready(lab))

    run = homelab("--cron")

    assert run.exit_code == 0, run.text
    assert lasting_state(lab) == before


def test_users_own_cordon_and_tag_outlast_a_stop_and_a_restart(lab, homelab):
    lab.reset("healthy")
    lab.shell("k3s-server", f"k3s kubectl cordon {NAME}")
    lab.shell("pve3", "qm set 102 --tags 'homelab;homelab-agent;homelab-keep'")
    before = lasting_state(lab)

    for verb, action, is_running in (("stop", "keep", False), ("start", "start", True), ("restart", "keep", True)):
        run = homelab(verb, NAME, "--json")
        (vm,) = json.loads(run.out)["nodes"]
        assert (run.exit_code, vm["vm"], vm["action"], vm["running"]) == (0, NAME, action, is_running)
    assert lasting_state(lab) == before


def test_whole_cluster_stays_off_and_can_be_started_in_parts(lab, homelab):
    lab.reset("self-founded")
    before = lasting_state(lab)

    assert homelab("stop", "--all", "--yes").exit_code == 0
    assert homelab("--cron").exit_code == 0
    assert nodes_with_running_vm(lab) == []
    assert not any("kubectl drain" in str(request) for request in lab.requests)

    first = homelab("start", "pve1")
    assert (first.exit_code, f"start {SECOND} {NAME}" in first.text) == (0, True), first.text
    assert homelab().exit_code == 0
    assert homelab("start", "--all").exit_code == 0
    assert lasting_state(lab) == before


def stop_and_boot_with_a_failed_start(lab, homelab, clock):
    assert homelab("stop", "pve1", "--yes").exit_code == 0
    power_on = lab.lasting_fault("node-down", node="pve1")
    clock.advance(600)
    with lab.passing_fault("bad-config", option="onboot"):
        power_on()
        clock.advance(120)


def test_stop_ends_with_the_boot_of_the_host_although_proxmox_fails_to_start_the_vm(lab, homelab, shared_clock):
    def is_running_after(minutes):
        shared_clock.advance(60 * minutes)
        homelab("--cron", BACKUP_DIR="off")
        return "pve1" in nodes_with_running_vm(lab)

    lab.reset("self-founded", servers=1)
    before = lasting_state(lab)
    stop_and_boot_with_a_failed_start(lab, homelab, shared_clock)

    assert not is_running_after(0)  # Proxmox may still start it
    status = homelab("status").text
    assert ("on purpose" in status, "marked as stopped" in status) == (False, False), status
    assert is_running_after(10)
    assert lasting_state(lab) == before


@with_sparse_polling
def test_only_server_that_hangs_in_the_boot_after_a_stop_is_restarted(lab, homelab, shared_clock):
    def run_after(minutes):
        shared_clock.advance(60 * minutes)
        return homelab("--cron", "--every", "2", BACKUP_DIR="off", VM_START_TIMEOUT="60")

    lab.reset("self-founded", servers=1)
    run_after(0)
    assert homelab("stop", "pve1", "--yes").exit_code == 0
    power_on = lab.lasting_fault("node-down", node="pve1")
    shared_clock.advance(600)
    with lab.passing_fault("stuck-boot"):
        power_on()
        shared_clock.advance(120)

    text = run_after(2).text + run_after(10).text

    assert ("k3s-vm-pve1 was restarted" in text, all_ready(lab)) == (True, True), text
    assert "homelab-keep" not in vm_on(lab, "pve1")[1]["config"]["tags"]


def test_stop_after_the_boot_of_the_host_lasts_again(lab, homelab, shared_clock):
    lab.reset("self-founded", servers=1)
    stop_and_boot_with_a_failed_start(lab, homelab, shared_clock)

    assert homelab("stop", "pve1", "--yes").exit_code == 0
    shared_clock.advance(3600)

    assert homelab("--cron").exit_code == 0
    assert "pve1" not in nodes_with_running_vm(lab)


@with_sparse_polling
def test_vm_whose_stop_has_ended_is_rebuilt_on_request_although_proxmox_has_the_tag(lab, homelab, shared_clock):
    lab.reset("self-founded", servers=1)
    stop_and_boot_with_a_failed_start(lab, homelab, shared_clock)
    shared_clock.advance(600)

    run = homelab("rebuild", "pve1", "--yes")

    assert (run.exit_code, all_ready(lab)) == (0, True), run.text
    assert "homelab-keep" not in vm_on(lab, "pve1")[1]["config"]["tags"]


def test_restart_of_an_agent_without_a_node_says_how_it_joins_again(lab, homelab, shared_clock):
    lab.reset("healthy")
    lab.shell("k3s-server", f"k3s kubectl delete node {NAME}")
    began = shared_clock.now()

    restart = homelab("restart", NAME, "--yes")

    assert (restart.exit_code, f" run {NAME}" in restart.text) == (0, True), restart.text
    assert shared_clock.now() - began < 180
    assert homelab("stop", NAME, "--yes").exit_code == 0

    start = homelab("start", NAME)

    assert (start.exit_code, f" run {NAME}" in start.text) == (0, True), start.text


def test_start_of_the_cluster_does_not_wait_for_an_agent_without_a_node(lab, homelab, shared_clock):
    lab.reset("self-founded", servers=1)
    before = lasting_state(lab)[0]
    lab.shell("k3s-vm-pve1", f"k3s kubectl delete node {NAME}")
    assert homelab("stop", "--all", "--yes").exit_code == 0
    began = shared_clock.now()

    start = homelab("start", "--all")

    assert (start.exit_code, f" run {NAME}" in start.err) == (1, True), start.text
    assert shared_clock.now() - began < 240

    run = homelab("run", NAME)

    assert (run.exit_code, k3s(lab)["nodes"][NAME]["ready"]) == (0, True), run.text
    assert lasting_state(lab)[0] == before


def test_failed_drain_leaves_the_vm_in_service(lab, homelab):
    lab.reset("healthy")
    lab.fault("pod-on", node=NAME, kind="bare")
    before = lasting_state(lab)

    for words in (["stop"], ["restart"], ["rebuild"], ["delete-vm"]):
        plan = homelab("plan", *words, NAME)
        assert (plan.exit_code != 0, "no controller would recreate default/" in plan.text) == (True, True), plan.text

    assert homelab("stop", NAME).exit_code == 1
    assert vm_on(lab, "pve3")[1]["status"] == "running"
    assert lasting_state(lab) == before


def test_paused_vm_is_resumed_with_its_os(lab, homelab):
    lab.reset("paused")
    disk = lab.system_disk(102)

    assert homelab("start", NAME).exit_code == 0
    assert (all_ready(lab), lab.system_disk(102)) == (True, disk)


def test_server_with_stale_etcd_data_is_not_started(lab, homelab):
    lab.reset("self-founded")
    lab.shell("pve2", "qm snapshot 101 old")
    assert homelab("stop", SECOND).exit_code == 0
    lab.shell("pve2", "qm rollback 101 old")

    run = homelab("start", SECOND)

    assert (run.exit_code, "stale" in run.err) == (1, True), run.text
    assert vm_on(lab, "pve2")[1]["status"] == "stopped"


@with_sparse_polling
def test_shutdown_that_had_to_be_forced_is_reported(lab, homelab):
    lab.reset("stopped")
    lab.fault("stuck-boot", vm=NAME)
    lab.shell("pve3", "qm start 102")

    run = homelab("stop", NAME)

    assert (run.exit_code, "forced off" in run.err) == (0, True), run.text
    assert vm_on(lab, "pve3")[1]["status"] == "stopped"


@pytest.mark.parametrize("words", [("restart", NAME), ("--replace", NAME)], ids=["restart", "rebuild"])
def test_vm_without_a_guest_agent_is_shut_down_over_ssh(lab, homelab, words):
    lab.reset("healthy")
    lab.shell(NAME, "systemctl stop qemu-guest-agent")

    run = homelab(*words)

    assert run.exit_code == 0, run.text
    sent = "\n".join(map(str, lab.writes))
    assert "systemctl poweroff" in sent
    assert "102/status/shutdown" not in sent
    assert "102/status/stop" not in sent


def test_restore_and_destroy_ignore_the_tag_of_a_stop(lab, homelab):
    lab.reset("self-founded", servers=1)
    assert homelab("backup").exit_code == 0
    assert homelab("stop", "--all", "--yes").exit_code == 0

    assert homelab("restore", "latest", "--yes").exit_code == 0
    assert all_ready(lab)
    assert not any("homelab-keep" in vm["config"]["tags"] for vm in lab.snapshot()["vms"].values())

    assert homelab("stop", NAME).exit_code == 0
    assert f"{NAME} is stopped on purpose" in homelab("backup").out
    assert homelab("destroy", "--yes", "pve1").exit_code == 0
    assert not lab.snapshot()["vms"]


def test_forced_rebuild_with_other_cores_ends_the_stop_and_removes_the_cpu_state(lab, homelab):
    lab.reset("self-founded", servers=1)
    lab.shell(NAME, "echo old > /var/lib/kubelet/cpu_manager_state")
    assert homelab("stop", NAME).exit_code == 0

    run = homelab("--force-replace", NAME, VM_CORES_3="1")

    assert run.exit_code == 0, run.text
    assert "cpu_manager_state" not in lab.shell(NAME, "ls /var/lib/kubelet")
    assert "homelab-keep" not in vm_on(lab, "pve3")[1]["config"]["tags"]
    assert not k3s(lab)["nodes"][NAME]["unschedulable"]
