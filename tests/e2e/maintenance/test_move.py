"""`homelab move` takes a VM to another host, and leaves it running on one of the two whatever goes wrong."""

import json
import re
import shutil
from datetime import datetime

import pytest
from dotenv import dotenv_values

from support.recipe import create_token
from support.scenarios import world
from support.scenarios.interruptions import killed
from support.scenarios.long_waits import with_sparse_polling
from support.scenarios.saved_home import volume_of
from support.scenarios.world import NAME, all_ready, k3s, voters, when

VMID = 102
FILE = f"{volume_of('photos')}/file"
MOVE = ("move", NAME, "pve1", "--yes")


@pytest.fixture(autouse=True)
def home_with_an_app(lab):
    lab.reset("self-founded")
    lab.shell("pve3", "pvesm set local --content backup,images,import,iso")
    lab.fault("pod-on", node=NAME, kind="local-path", pod="photos")
    lab.shell(NAME, f"mkdir -p {volume_of('photos')}; echo precious > {FILE}; sync")


def read_vm(lab):
    return lab.snapshot()["vms"][VMID]


def is_being_copied(lab):
    return read_vm(lab)["config"].get("lock") == "migrate"


def reboot_during_copy(lab, host):
    when(lab, lambda: is_being_copied(lab), lambda: lab.later(90, lab.lasting_fault("node-down", node=host)))


def list_disks(lab, host, storage="local"):
    return re.findall(r"(?m)^\S+:\S+", lab.shell(host, f"pvesm list {storage} --vmid {VMID}"))


def assert_in_service(lab, host):
    vm = read_vm(lab)
    assert (vm["node"], vm["status"], vm["config"].get("lock")) == (host, "running", None)
    assert "restarting since" not in vm["config"]["description"]
    assert all_ready(lab)
    assert "SchedulingDisabled" not in lab.shell("k3s-vm-pve1", "kubectl get nodes")
    assert lab.shell(NAME, f"cat {FILE}") == "precious\n"


@pytest.fixture
def settings(lab, tmp_path):
    """A `.env` that keeps the edits of a command."""
    path = tmp_path / "kept.env"
    lab.write_env(path)
    return path


@pytest.fixture
def run(homelab, settings):
    return lambda *words: homelab.with_file(settings, {}, *words)


def test_moved_server_needs_nothing_of_its_old_host_and_can_still_undo_its_rebuild(lab, run, settings):
    lab.shell(NAME, "echo old > /opt/system; sync")
    assert run("rebuild", NAME, "--yes").exit_code == 0
    members, before = voters(lab), read_vm(lab)

    preview = run("move", NAME, "PVE1", "--dry-run")
    assert (preview.exit_code, read_vm(lab)) == (0, before), preview.text
    moved = run(*MOVE)

    assert moved.exit_code == 0, moved.text
    assert "default/photos" in preview.text
    assert "restart" not in moved.text.lower()
    assert_in_service(lab, "pve1")
    assert voters(lab) == members
    assert k3s(lab)["nodes"][NAME]["labels"]["topology.kubernetes.io/zone"] == "pve1"
    written = dotenv_values(settings)
    assert (written["NODE_3"], written["VM_NAME_3"]) == ("pve1", NAME)
    assert (written.get("IMG_STORAGE_3") or written["STORAGE_3"]) == "local"

    lab.fault("node-down", node="pve3")
    assert (undone := run("undo", NAME, "--yes")).exit_code == 0, undone.text
    assert lab.shell(NAME, "cat /opt/system") == "old\n"


def test_two_old_os_disks_are_told_apart_after_a_move_that_proxmox_has_forgotten(lab, run):
    for system in ("first", "second"):
        lab.shell(NAME, f"echo {system} > /opt/system; sync")
        assert run("rebuild", NAME, "--yes").exit_code == 0
    assert run(*MOVE).exit_code == 0
    lab.fault("tasks-forgotten")

    preview = run("prune", NAME, "--allow-data-loss", "--dry-run")
    undone = run("undo", NAME, "--yes")

    assert len(re.findall(r"(?m)^  delete ", preview.out)) == 2, preview.text
    assert undone.exit_code == 0, undone.text
    assert lab.shell(NAME, "cat /opt/system") == "second\n"


@with_sparse_polling
def test_lock_is_renewed_and_progress_is_shown_during_a_long_copy(lab, homelab, shared_clock):
    lab.fault("slow-imports", seconds=400)
    left_s = []

    def note_lock(_arrival):
        if comment := is_being_copied(lab) and lab.snapshot()["pools"]["homelab-run"]:
            left_s.append(datetime.fromisoformat(comment.split()[-1]).timestamp() - shared_clock.now())

    lab.on_request(note_lock)
    moved = homelab(*MOVE)

    assert moved.exit_code == 0, moved.text
    assert 0 < min(left_s) <= max(left_s) <= 300
    assert re.search(r"copying disk 1 of 3 to pve1, .+ so far", moved.steps)
    assert_in_service(lab, "pve1")


def test_schedule_starts_the_vm_within_minutes_of_a_kill_although_the_old_host_is_off(lab, homelab, shared_clock):
    with killed("POST", ".*/migrate", after=True):
        homelab(*MOVE)
    shutil.rmtree(homelab.state_folder())  # the schedule is on another machine, and cannot tell that the run is dead
    lab.wait_until(lambda: read_vm(lab)["node"] == "pve1")
    lab.fault("node-down", node="pve3")
    shared_clock.advance(301)

    homelab("--cron")

    assert_in_service(lab, "pve1")


@with_sparse_polling
def test_run_waits_for_the_copy_of_a_killed_move_and_starts_the_vm_on_its_new_host(lab, homelab):
    lab.fault("slow-tasks", kind="qmigrate", seconds=120)
    with killed("POST", ".*/migrate", after=True):
        homelab(*MOVE)
    assert is_being_copied(lab)

    run = homelab()

    assert run.exit_code == 0, run.text
    assert_in_service(lab, "pve1")


def test_repeated_move_starts_a_vm_that_a_kill_has_left_off_on_its_new_host(lab, homelab):
    with killed("POST", ".*/status/start"):
        homelab(*MOVE)
    assert "the move of k3s-vm-pve3 is not finished" in homelab("status").text

    again = homelab(*MOVE)

    assert again.exit_code == 0, again.text
    assert_in_service(lab, "pve1")


def test_repeated_move_starts_the_vm_after_a_kill_that_came_when_env_was_updated(lab, run, settings):
    with killed("POST", ".*/status/start"):
        run(*MOVE)
    updated = settings.read_text()

    again = run(*MOVE)

    assert again.exit_code == 0, again.text
    assert (dotenv_values(settings)["NODE_3"], settings.read_text()) == ("pve1", updated)
    assert_in_service(lab, "pve1")


def test_vm_runs_on_its_old_host_if_the_new_one_dies_during_the_copy_and_a_second_move_works(lab, run, settings):
    lab.fault("slow-imports", seconds=20)
    text = settings.read_text()
    reboot_during_copy(lab, "pve2")

    failed = run("move", NAME, "pve2", "--yes")

    assert failed.exit_code != 0
    assert "was not moved, and runs on pve3 again" in failed.text
    assert ("ssh to the target failed" in failed.text, "has no VM from .env" in failed.text) == (True, False)
    lab.wait_until(lambda: lab.snapshot()["vms"][101]["status"] == "running" and all_ready(lab))
    assert_in_service(lab, "pve3")
    assert settings.read_text() == text

    (leftover,) = (volume for volume in list_disks(lab, "pve2") if "cloudinit" not in volume)
    moved = run("move", NAME, "pve2", "--yes")
    assert moved.exit_code == 0, moved.text
    assert_in_service(lab, "pve2")
    assert leftover in list_disks(lab, "pve2")
    assert moved.out.index("may hold newer data") < moved.out.index(f"pvesm free {leftover}")


@with_sparse_polling
def test_schedule_unlocks_and_starts_the_vm_once_the_host_that_died_during_the_copy_is_back(lab, homelab):
    lab.fault("slow-imports", seconds=60)
    disks, revivals = list_disks(lab, "pve3", "vmdata"), []
    when(lab, lambda: is_being_copied(lab), lambda: revivals.append(lab.lasting_fault("node-down", node="pve3")))

    failed = homelab(*MOVE)
    assert failed.exit_code != 0
    assert "was not moved, and is down" in failed.text
    revivals[0]()
    lab.wait_until(lambda: is_being_copied(lab))
    scheduled = homelab("--cron")

    assert scheduled.exit_code == 0, scheduled.text
    assert_in_service(lab, "pve3")
    assert list_disks(lab, "pve3", "vmdata") == disks


@with_sparse_polling
def test_command_itself_starts_the_vm_if_its_host_only_reboots_during_the_copy(lab, homelab):
    lab.fault("slow-imports", seconds=60)
    reboot_during_copy(lab, "pve3")

    failed = homelab(*MOVE)

    assert "was not moved, and runs on pve3 again" in failed.text
    assert_in_service(lab, "pve3")


def test_vm_that_does_not_start_on_its_new_host_gets_a_way_back(lab, run):
    lab.fault("task-fails", kind="qmstart", node="pve1", text="start failed: QEMU exited with code 1")

    failed = run(*MOVE)
    assert failed.exit_code != 0
    assert f"move {NAME} pve3" in failed.text
    back = run("move", NAME, "pve3", "--yes")

    assert back.exit_code == 0, back.text
    assert_in_service(lab, "pve3")


def test_least_privilege_token_moves_a_vm_with_the_help_of_root_unless_only_the_api_may_be_used(lab, homelab):
    token = create_token(lab)

    refused = homelab(*MOVE, "--via", "api", API_TOKEN=token)
    assert (refused.exit_code, "lacks Datastore.Audit" in refused.text) == (1, True), refused.text
    assert_in_service(lab, "pve3")

    moved = homelab(*MOVE, API_TOKEN=token, PROXMOX_CA_BUNDLE=None)
    assert moved.exit_code == 0, moved.text
    assert_in_service(lab, "pve1")


def test_vm_starts_although_env_cannot_be_written(lab, run, settings):
    world.before(lab, "POST .*/migrate", settings.unlink)

    moved = run(*MOVE)

    assert moved.exit_code != 0
    assert "NODE_3=pve1" in moved.text
    assert_in_service(lab, "pve1")


def test_vm_that_was_migrated_in_proxmox_keeps_running_and_only_env_is_updated(lab, run, settings):
    lab.shell("pve3", f"qm migrate {VMID} pve1 --online --with-local-disks --targetstorage local")
    boot_id = lab.shell(NAME, "cat /proc/sys/kernel/random/boot_id")

    moved = run("move", NAME, "pve1")

    assert moved.exit_code == 0, moved.text
    assert dotenv_values(settings)["NODE_3"] == "pve1"
    assert "is already on pve1" in run("move", NAME, "pve1").text
    assert lab.shell(NAME, "cat /proc/sys/kernel/random/boot_id") == boot_id


def test_nothing_is_shut_down_if_the_move_cannot_work_or_is_not_confirmed(lab, homelab):
    lab.shell("pve3", f"qm snapshot {VMID} one")
    assert "it has snapshots" in homelab(*MOVE).text
    lab.shell("pve3", f"qm delsnapshot {VMID} one")
    before = lab.snapshot()["vms"]

    repair = lab.lasting_fault("no-kvm", node="pve1")
    assert "Enable virtualization" in homelab("move", NAME, lab.network.node(1), "--yes").text
    repair()
    assert "has no such host" in homelab("move", NAME, "pve9", "--yes").text
    assert "environment variables" in homelab.without_file(lab.env, *MOVE).text
    assert homelab.at_terminal("n\n", "move", NAME, "pve1").exit_code == 1
    assert lab.snapshot()["vms"] == before

    assert homelab("stop", "k3s-vm-pve2").exit_code == 0
    assert "k3s-vm-pve2 is stopped on purpose" in homelab(*MOVE).text
    revive = lab.lasting_fault("node-down", node="pve1")
    assert "that host is offline" in homelab(*MOVE).text
    revive()
    assert read_vm(lab) == before[VMID]


def test_vm_that_cannot_be_told_apart_or_found_or_judged_is_not_moved(lab, homelab):
    lab.shell("pve3", f"qm migrate {VMID} pve1 --online --with-local-disks --targetstorage local")
    lab.shell("pve2", "qm stop 101; qm set 101 --lock clone")
    before = lab.snapshot()["vms"]

    assert f"that host has k3s-vm-pve1, {NAME}" in homelab("move", "pve1", "pve2", "--yes").text
    assert "locked (clone)" in homelab("move", "k3s-vm-pve2", "pve2", "--yes").text
    absent = homelab("move", "other", "pve2", "--yes", NODE_4="pve3", VM_NAME_4="other")
    assert (absent.exit_code != 0, "no VM named other" in absent.text) == (True, True), absent.text
    lab.fault("api-down", node="pve2")
    lab.fault("ssh-refused", node="pve2")
    assert "cannot reach Proxmox host pve2" in homelab("move", NAME, "pve2", "--yes").text
    assert lab.snapshot()["vms"] == before


def test_schedule_on_the_emptied_host_gets_the_new_settings_and_can_follow_the_vm(quick_start):
    home = quick_start(None, on="pve3")

    moved = home.must(*MOVE)

    assert "Sent your settings to the schedule on pve3" in moved.text
    assert [run.exit_code for run in home.tick()] == [0]
    assert home.hints(moved.out) == [["schedule", "--on", "pve1"]]
    assert "pvecm delnode pve3" in moved.out
    home.must("schedule", "--on", "pve1", "--yes")


def test_move_names_a_volume_that_is_tied_to_the_old_host(lab, homelab, monkeypatch):
    for name, zone in (("vault", "pve3"), ("other", "pve2")):
        term = {"matchExpressions": [{"key": "topology.kubernetes.io/zone", "operator": "In", "values": [zone]}]}
        spec = {
            "claimRef": {"namespace": "default", "name": name},
            "csi": {"driver": "csi.proxmox.sinextra.dev", "volumeHandle": name},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [term]}},
        }
        volume = {"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": name}, "spec": spec}
        lab.shell(NAME, f"echo '{json.dumps(volume)}' | kubectl create -f -")

    preview = homelab("move", NAME, "pve1", "--dry-run")

    assert "no node can use them afterwards: default/vault (volume vault, no storage class)." in preview.text

    monkeypatch.setattr("homelab.operations.power.move.list_stranded", lambda *_: {}["spec"])
    assert "The volumes could not be listed" in homelab("move", NAME, "pve1", "--dry-run").text


def test_stop_names_the_apps_that_go_down_with_the_vm(homelab):
    assert "default/photos" in homelab("stop", NAME, "--dry-run").text
    assert "default/photos" not in homelab("stop", "k3s-vm-pve2", "--dry-run").text
