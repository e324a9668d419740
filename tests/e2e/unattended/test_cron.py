"""Scheduled runs start a VM before they rebuild it, leave one off that a user stopped, and report only news."""

from __future__ import annotations

import json
import shutil

import pytest

from pvelab.lab import Action, Arrival, Lab
from support.clock import SteppingClock
from support.output import unwrapped
from support.scenarios.harness import Homelab, Run
from support.scenarios.interruptions import killed
from support.scenarios.long_waits import with_sparse_polling
from support.scenarios.unjoined_vm import forget_join
from support.scenarios.world import (
    ALL_MEMBERS,
    NO_JOIN,
    break_os,
    change,
    nodes_with_running_vm,
    ready_members,
    system_disk,
    uuids,
    vm_on,
)

HOUR_S = 3600.0


class Cron:
    """Runs `homelab --cron` once an hour. It skips the daily backup unless `backs_up` is set."""

    def __init__(self, homelab: Homelab, clock: SteppingClock) -> None:
        self._homelab = homelab
        self._clock = clock
        self.backs_up = False

    def __call__(self, *words: str, after_s: float = HOUR_S, is_joined: bool = True) -> Run:
        self._clock.advance(after_s)
        settings = {} if self.backs_up else {"BACKUP_DIR": "off"}
        return self._homelab("--cron", *words, **settings, **{} if is_joined else NO_JOIN)


@pytest.fixture
def cron(homelab: Homelab, shared_clock: SteppingClock) -> Cron:
    return Cron(homelab, shared_clock)


# --- VMs that are down -------------------------------------------------------------------------------------------


@pytest.mark.core
@with_sparse_polling
@pytest.mark.quick
def test_vm_that_crashes_is_started_and_is_rebuilt_only_if_it_stops_again_before_it_is_ready(
    lab: Lab, cron: Cron, via: str
) -> None:
    lab.reset("stopped")
    vmid, _ = vm_on(lab, "pve3")
    before = uuids(lab)

    first = cron("--via", via)
    assert first.exit_code == 0, first.text
    assert uuids(lab) == before
    assert f"VM k3s-vm-pve3 (vmid={vmid}) started (VM is stopped; an unattended run" in first.out
    assert ready_members(lab) == ALL_MEMBERS

    lab.power_off(vmid)
    break_os(lab)
    second = cron("--via", via)
    assert (second.exit_code, uuids(lab)) == (3, before), second.text
    assert "it has gone down 2 times in 24 hours; it crashed or shut itself down" in second.out

    lab.power_off(vmid)
    third = cron("--via", via)
    assert third.exit_code == 0, third.text
    assert uuids(lab)[vmid] != before[vmid]
    assert "rebuilt (VM is stopped again, and did not become Ready after an automatic start)" in third.out
    assert ready_members(lab) == ALL_MEMBERS


def test_vm_that_cannot_start_for_a_reason_of_its_own_is_rebuilt_by_the_next_run(lab: Lab, cron: Cron) -> None:
    lab.reset("stopped")
    vmid, vm = vm_on(lab, "pve3")
    old_disk = lab.system_disk(vmid)
    lab.fault("bad-config", option="scsi0", value=vm["config"]["scsi0"])

    first = cron()
    assert (first.exit_code, lab.system_disk(vmid)) == (3, old_disk), first.text

    second = cron()
    assert second.exit_code == 0, second.text
    assert lab.system_disk(vmid) != old_disk
    assert ready_members(lab) == ALL_MEMBERS


def test_vm_recreated_by_the_user_is_started_before_any_rebuild(lab: Lab, cron: Cron) -> None:
    lab.reset("stopped")
    vmid, _ = vm_on(lab, "pve3")
    assert cron(is_joined=False).exit_code == 0
    lab.power_off(vmid)
    change(lab, vmid, smbios1="uuid=0f9f7a3e-1c1d-4f0e-9a68-9f2b8a6d1107")
    remade = uuids(lab)

    run = cron(is_joined=False)

    assert run.exit_code == 0, run.text
    assert "an unattended run tries to start it first" in run.out
    assert uuids(lab) == remade


def test_vm_that_goes_off_once_a_week_is_started_each_time(lab: Lab, cron: Cron) -> None:
    lab.reset("stopped")
    vmid, _ = vm_on(lab, "pve3")
    before = uuids(lab)
    for _ in range(2):
        run = cron(after_s=7 * 24 * HOUR_S, is_joined=False)
        assert run.exit_code == 0, run.text
        lab.power_off(vmid)

    assert uuids(lab) == before


def test_scheduled_run_never_rebuilds_a_vm_that_fails_to_start_because_of_its_host(lab: Lab, cron: Cron) -> None:
    lab.reset("stopped")
    vmid, vm = vm_on(lab, "pve3")
    before = uuids(lab)
    change(lab, vmid, net0=vm["config"]["net0"].replace("vmbr0", "vmbr9"))

    first, *later = [cron(is_joined=False) for _ in range(3)]

    assert [run.exit_code for run in (first, *later)] == [3, 3, 3], first.text
    assert f"cannot start VM k3s-vm-pve3 (vmid={vmid})" in first.err
    assert uuids(lab) == before


def test_paused_vm_is_resumed_the_first_time(lab: Lab, cron: Cron) -> None:
    lab.reset("paused")
    before = uuids(lab)

    run = cron()

    assert run.exit_code == 0, run.text
    assert uuids(lab) == before
    assert nodes_with_running_vm(lab) == ["pve1", "pve2", "pve3"]
    assert ready_members(lab) == ALL_MEMBERS


@pytest.mark.parametrize("command", ["qm stop", "qm shutdown"])
def test_vm_that_a_user_stopped_is_left_off_and_reported_once(lab: Lab, cron: Cron, via: str, command: str) -> None:
    cron.backs_up = command == "qm stop"
    lab.reset("healthy")
    vmid, _ = vm_on(lab, "pve3")
    lab.shell("pve3", f"{command} {vmid}")
    before = lab.snapshot()["vms"]

    first, later = cron("--via", via), [cron("--via", via, after_s=20 * HOUR_S) for _ in range(2)]

    assert [run.exit_code for run in (first, *later)] == [0, 0, 0]
    kind = command.replace(" ", "")
    assert f"k3s-vm-pve3 (vmid={vmid}) is left unchanged: VM is stopped; stopped by root@pam ({kind})" in first.out
    assert [run.text for run in later] == ["", ""]
    assert lab.snapshot()["vms"] == before


def backed_up(lab: Lab, began: float, ended: float, log: str) -> None:
    """Add a backup task for all VMs of the third node. The start after a stop-mode backup leaves no task."""
    backup = {"type": "vzdump", "id": "", "user": "root@pam", "status": "OK", "node": "pve3", "starttime": int(began)}
    upid = f"UPID:pve3:00001D9A:0000A2B1:{int(began):08X}:vzdump::root@pam:"
    backup |= {"upid": upid, "endtime": int(ended)}

    def with_backup(answer: bytes) -> bytes:
        tasks = json.loads(answer)["data"]
        last = max((task["starttime"] for task in tasks if task["type"] == "qmstart"), default=0)
        return json.dumps({"data": [backup, *(task for task in tasks if task["starttime"] != last)]}).encode()

    def answer(arrival: Arrival) -> Action | None:
        if arrival.path == f"/nodes/pve3/tasks/{upid}/log":
            return Action("altered", alter=lambda _: json.dumps({"data": [{"n": 1, "t": log}]}).encode())
        return Action("altered", alter=with_backup) if arrival.path == "/nodes/pve3/tasks" else None

    lab.on_request(answer)


def test_vm_that_crashes_after_a_backup_had_stopped_it_is_started(
    lab: Lab, cron: Cron, shared_clock: SteppingClock
) -> None:
    lab.reset("healthy")
    began = shared_clock.now()
    lab.shell("pve3", "qm shutdown 102 && qm start 102")
    backed_up(lab, began, shared_clock.now(), "INFO: stopping virtual guest")
    lab.power_off(102)

    run = cron()

    assert run.exit_code == 0, run.text
    assert "VM k3s-vm-pve3 (vmid=102) started (VM is stopped; an unattended run" in run.out


def test_vm_that_a_user_switched_off_during_a_backup_is_left_off(
    lab: Lab, cron: Cron, shared_clock: SteppingClock
) -> None:
    lab.reset("healthy")
    began = shared_clock.now()
    lab.shell("pve3", "qm shutdown 102")
    backed_up(lab, began, shared_clock.now() + 600, "INFO: backup mode: snapshot")

    run = cron()

    assert run.exit_code == 0, run.text
    assert nodes_with_running_vm(lab) == ["pve1", "pve2"]
    assert "is left unchanged: VM is stopped; stopped by root@pam (qmshutdown)" in run.out


def test_vms_whose_nodes_are_cordoned_are_left_off(lab: Lab, cron: Cron) -> None:
    lab.reset("healthy")
    before = uuids(lab)
    lab.shell("k3s-server", "sudo k3s kubectl cordon k3s-vm-pve2 k3s-vm-pve3")
    lab.power_off(101, 102)

    run = cron()

    assert unwrapped(run.out).count("is left unchanged: VM is stopped; its k3s node is cordoned") == 2
    assert (run.exit_code, nodes_with_running_vm(lab), uuids(lab)) == (0, ["pve1"], before)


def test_vm_that_crashed_on_a_cordoned_node_is_reported_once_a_day(lab: Lab, cron: Cron) -> None:
    """A user may have cordoned it for a shutdown, or a daemon for a reboot that then failed."""
    cron.backs_up = True
    lab.reset("healthy")
    lab.shell("k3s-server", "sudo k3s kubectl cordon k3s-vm-pve3")
    lab.power_off(102)

    first, second, next_day = cron(), cron(), cron(after_s=24 * HOUR_S)

    assert [run.exit_code for run in (first, second, next_day)] == [0, 0, 0]
    assert "until you run `kubectl uncordon k3s-vm-pve3`" in first.out
    assert (second.text, next_day.out) == ("", first.out)


@pytest.mark.parametrize("cause", ["ups", "cordoned", "setting"])
def test_cron_reports_daily_that_no_vm_runs_and_how_to_start_them(
    lab: Lab, homelab: Homelab, shared_clock: SteppingClock, cause: str
) -> None:
    lab.reset("healthy", datastore="sqlite")  # so that k3s answers without the VMs
    before = uuids(lab)
    names = ("k3s-vm-pve1", "k3s-vm-pve2", "k3s-vm-pve3")
    if cause == "ups":  # its script shuts the VMs down, and the power is back before the hosts go off
        for node, vmid in (("pve1", 100), ("pve2", 101), ("pve3", 102)):
            lab.shell(node, f"qm shutdown {vmid}")
    elif cause == "cordoned":
        lab.shell("k3s-server", f"sudo k3s kubectl cordon {' '.join(names)}")
    lab.power_off(100, 101, 102)
    settings = {"STOPPED_VM": "keep"} if cause == "setting" else {}

    runs = []
    for after_s in (HOUR_S, HOUR_S, 24 * HOUR_S):
        shared_clock.advance(after_s)
        runs.append(homelab("--cron", **settings))

    assert [run.exit_code for run in runs] == [1, 1, 1], runs[0].text
    assert "stays off, and no other VM is running: VM is stopped" in runs[0].err
    assert " start --all" in runs[0].err
    assert (runs[1].text, runs[2].text) == ("", runs[0].text)
    assert uuids(lab) == before


@pytest.mark.parametrize(
    ("is_cordoned", "is_elsewhere"), [(False, True), (True, False)], ids=["schedulable-elsewhere", "cordoned-here"]
)
def test_scheduled_run_finishes_a_rebuild_that_was_killed_with_the_vm_off(
    lab: Lab, homelab: Homelab, cron: Cron, is_cordoned: bool, is_elsewhere: bool
) -> None:
    lab.reset("healthy")
    old = system_disk(vm_on(lab, "pve3")[1])
    if is_cordoned:
        lab.shell("k3s-server", "sudo k3s kubectl cordon k3s-vm-pve3")
    with killed("POST", "/nodes/pve3/qemu/102/config"):
        homelab("--replace", "pve3")
    assert nodes_with_running_vm(lab) == ["pve1", "pve2"]
    if is_elsewhere:
        shutil.rmtree(homelab.home / "state")  # this machine has no record of that run

    run = cron()

    assert run.exit_code == 0, run.text
    config = vm_on(lab, "pve3")[1]["config"]
    assert config["unused0"] == old
    assert ready_members(lab) == ALL_MEMBERS


def test_vm_that_a_user_switched_off_is_left_off_beside_one_that_is_kept_down(lab: Lab, cron: Cron) -> None:
    lab.reset("healthy")
    lab.shell("pve3", "qm stop 102")
    lab.shell("pve2", "qm set 101 --tags 'homelab;homelab-keep'")
    lab.power_off(101)
    before = lab.snapshot()["vms"]

    run = cron()

    assert run.exit_code == 0, run.text
    assert lab.snapshot()["vms"] == before


def test_vm_stopped_by_a_user_is_rebuilt_interactively_or_by_name(
    lab: Lab, homelab: Homelab, shared_clock: SteppingClock
) -> None:
    lab.reset("healthy")
    forget_join(lab)
    lab.shell("pve3", "qm stop 102")
    before = uuids(lab)

    assert Cron(homelab, shared_clock)(is_joined=False).exit_code == 0
    assert uuids(lab) == before

    run = homelab("--via", "api", **NO_JOIN)
    assert run.exit_code == 0, run.text
    assert uuids(lab)[102] != before[102]


# --- silence -----------------------------------------------------------------------------------------------------


def test_healthy_run_is_silent_and_backs_up_only_once_a_day(lab: Lab, cron: Cron) -> None:
    cron.backs_up = True
    lab.reset("healthy")
    first = cron()
    daily_backup = lab.writes

    run = cron()

    assert (first.exit_code, first.text, run.exit_code, run.text) == (0, "", 0, "")
    others = [one.what for one in daily_backup if "backup-by-homelab" not in one.what]
    trial_files = "/var/tmp/.homelab-write-check /var/lib/homelab/data/.homelab-write-check"
    assert set(others) == {f"sudo -n env LC_ALL=C touch {trial_files}", f"sudo -n rm -f {trial_files}"}
    assert lab.writes == daily_backup


def test_lasting_problem_is_reported_once_a_day_and_again_when_it_recurs(lab: Lab, cron: Cron) -> None:
    lab.reset("unknown", state="guest-panicked")
    said = [cron(is_joined=False) for _ in range(3)]
    assert [run.exit_code for run in said] == [3, 3, 3]
    assert "VM state is guest-panicked" in said[0].out
    assert "error: VM k3s-vm-pve3 (vmid=102) is left unchanged: " in said[0].err
    assert [run.text for run in said[1:]] == ["", ""]

    assert "VM state is guest-panicked" in cron(after_s=24 * HOUR_S, is_joined=False).text

    lab.shell("pve3", "qm resume 102")
    over = cron(is_joined=False)
    assert (over.exit_code, over.text) == (0, "")
    lab.fault("vm-state", vmid=102, state="guest-panicked")
    assert "VM state is guest-panicked" in cron(is_joined=False).text


def test_changed_problem_is_reported_at_once(lab: Lab, cron: Cron) -> None:
    cron.backs_up = True
    lab.reset("unknown", state="guest-panicked")
    assert "guest-panicked" in cron().text

    lab.fault("vm-state", vmid=102, state="internal-error")

    assert "VM state is internal-error" in cron().text
    assert cron().text == ""


def test_ongoing_problem_is_not_repeated_when_something_else_changes(lab: Lab, cron: Cron) -> None:
    lab.reset("unknown", state="guest-panicked")
    cron()
    lab.power_off(101)

    run = cron(is_joined=False)

    assert run.exit_code == 3
    assert "VM k3s-vm-pve2 (vmid=101) started" in run.out
    assert "guest-panicked" not in run.text


def test_offline_proxmox_node_is_reported_once(lab: Lab, cron: Cron) -> None:
    cron.backs_up = True
    lab.reset("healthy")
    lab.fault("node-down", node="pve3")

    first, second = cron(), cron()

    assert (first.exit_code, second.exit_code) == (3, 3)
    assert "pve3: no changes were made" in first.text
    assert second.text == ""


def test_problem_of_the_whole_run_is_reported_once(lab: Lab, cron: Cron) -> None:
    lab.reset("healthy")
    for node in ("pve1", "pve2", "pve3"):
        lab.fault("node-down", node=node)

    first, second = cron(), cron()

    assert first.exit_code == second.exit_code == 1
    assert first.text != ""
    assert second.text == ""


def test_cron_with_json_prints_one_object_even_when_nothing_changed(lab: Lab, cron: Cron) -> None:
    lab.reset("unknown", state="guest-panicked")

    first, second = cron("--json"), cron("--json")

    assert json.loads(first.out) == json.loads(second.out)
    assert json.loads(second.out)["exit_code"] == first.exit_code == second.exit_code == 3
    assert second.err == ""


def test_cron_with_json_is_one_object_where_no_node_answers(lab: Lab, cron: Cron) -> None:
    for node in ("pve1", "pve2", "pve3"):
        lab.fault("node-down", node=node)

    first, second = cron("--json"), cron("--json")

    assert json.loads(first.out) == json.loads(second.out)
    assert second.err == ""


def test_dry_run_shows_what_cron_would_do(lab: Lab, cron: Cron) -> None:
    lab.reset("stopped")

    run = cron("--dry-run")

    assert run.exit_code == 0, run.text
    assert "k3s-vm-pve3  start " in run.out
    assert "an unattended run tries to start it first" in run.out
    assert lab.writes == []


def test_vm_that_a_user_pauses_is_resumed_once_and_left_alone_when_it_is_paused_again(
    lab: Lab, cron: Cron, via: str
) -> None:
    lab.reset("healthy")
    vmid, _ = vm_on(lab, "pve3")
    before = uuids(lab)

    for state in ("running", "paused"):
        lab.shell("pve3", f"qm suspend {vmid}")
        run = cron("--via", via)

        assert run.exit_code == 0, run.text
        assert uuids(lab) == before
        assert lab.snapshot()["vms"][vmid]["status"] == state
