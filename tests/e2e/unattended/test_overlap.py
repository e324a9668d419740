"""Overlapping runs from one machine or from two, and runs that are interrupted by a signal."""

from __future__ import annotations

import os
import re
import shutil
import signal
from shlex import quote

import pytest

from pvelab.lab import Lab
from support.clock import SteppingClock
from support.scenarios.harness import Homelab, over_api_and_ssh
from support.scenarios.interruptions import Ending, killed, under_way
from support.scenarios.world import (
    NO_JOIN,
    ONLY_PVE3,
    before,
    limited_token,
    nodes_with_running_vm,
    permit,
    ready_members,
    take_out,
    uuids,
)

ONLY_PVE1 = {"NODE_ENABLED_2": "0", "NODE_ENABLED_3": "0", **NO_JOIN}
START_ONE = {"STOPPED_VM": "start", **ONLY_PVE3, **NO_JOIN}
"""With `stopped_vm`, the smallest run that needs the lock."""
START = "/nodes/pve3/qemu/100/status/start"
POOL = "homelab-run"
"""The empty pool that locks out runs from other machines."""


@pytest.fixture
def stopped_vm(lab: Lab) -> None:
    """The only VM is on pve3, and it is off."""
    lab.reset("unjoined")
    lab.power_off(100)


def mark(lab: Lab, comment: str | None) -> None:
    place = f"set /pools/{POOL}" if POOL in pools(lab) else f"create /pools --poolid {POOL}"
    lab.shell("pve1", f"pvesh {place}" if comment is None else f"pvesh {place} --comment {quote(comment)}")


def pools(lab: Lab) -> list[str]:
    return list(lab.snapshot()["pools"])


def marked(lab: Lab) -> list[str]:
    """Return the lock operations and other writes, in order."""
    verbs = {"create": "POST", "set": "PUT", "delete": "DELETE"}
    shown = []
    for one in lab.writes:
        is_mark = one.path.startswith("/pools") or any(word.startswith("/pools") for word in one.argv)
        shown.append((one.method or verbs[one.argv[1]]) if is_mark else "work")
    return shown


# --- from one machine --------------------------------------------------------------------------------------------


@pytest.mark.usefixtures("stopped_vm")
def test_other_runs_exit_at_once_and_name_the_one_in_progress(lab: Lab, homelab: Homelab) -> None:
    with under_way(lab, homelab):
        runs = [homelab(), homelab.delete("pve1", "100", "--yes")]
        scheduled = homelab("--cron")
        dry = homelab("--dry-run")

    for run in runs:
        assert run.exit_code == 4, run.text
        assert "another run is in progress: " in run.err
        assert re.search(r"process \d+ on ", run.err)
    assert (scheduled.exit_code, scheduled.text) == (4, "")
    assert dry.exit_code == 0
    assert lab.writes == []
    assert homelab(**START_ONE).exit_code == 0


def test_dry_run_leaves_nothing_on_this_machine_either(homelab: Homelab) -> None:
    assert homelab("--dry-run").exit_code == 0
    assert not (homelab.home / "state").exists()


# --- from two machines -------------------------------------------------------------------------------------------


@over_api_and_ssh
def test_run_holds_the_lock_only_while_it_writes_and_keeps_its_state_private(
    lab: Lab, homelab: Homelab, via: str
) -> None:
    run = homelab("--via", via, **ONLY_PVE1)

    assert run.exit_code == 0, run.text
    assert (marked(lab)[0], marked(lab)[-1]) == ("POST", "DELETE")
    assert set(marked(lab)[1:-1]) == {"work"}
    assert pools(lab) == []
    state = homelab.state_folder()
    assert {path.name for path in state.parent.iterdir()} == {state.name, "logs"}
    assert [path.stat().st_mode & 0o077 for path in (state, state / "journal.jsonl")] == [0, 0]


def test_run_exits_with_4_while_another_machine_holds_the_lock(lab: Lab, homelab: Homelab, via: str) -> None:
    mark(lab, "homelab: run of laptop-1f2e3d4c until 2100-01-01T00:00:00Z")

    run = homelab("--via", via, **ONLY_PVE1)

    assert run.exit_code == 4, run.text
    assert "another run is in progress: another machine holds the lock" in run.err
    assert "run of laptop-1f2e3d4c until 2100" in run.err
    assert lab.writes == []
    assert pools(lab) == [POOL]


@pytest.mark.parametrize("comment", [None, "mine, do not touch", "run of x until 2100-99-99T00:00:00Z"])
def test_unreadable_lock_counts_as_held(lab: Lab, homelab: Homelab, comment: str | None) -> None:
    mark(lab, comment)

    run = homelab(**ONLY_PVE1)

    assert run.exit_code == 4, run.text
    assert f"pvesh delete /pools/{POOL}" in run.err
    assert lab.writes == []


@pytest.mark.parametrize(("disks", "said"), [(2, "cannot be checked"), (1, "is not joined")])
def test_no_lock_is_taken_for_a_vm_that_cannot_join_an_unresponsive_cluster(
    lab: Lab, homelab: Homelab, via: str, disks: int, said: str
) -> None:
    lab.reset("healthy", disks=disks)
    take_out(lab, "k3s-vm-pve3")
    lab.fault("join-fails", how="server-down")

    run = homelab("--via", via)

    assert run.exit_code == 3, run.text
    assert f"VM {said}: " in run.err
    assert lab.writes == []


@pytest.mark.parametrize("is_known", [True, False], ids=["cluster-answers", "cluster-answers-later"])
def test_vm_is_not_joined_while_a_run_of_another_machine_may_be_joining_it(
    lab: Lab, homelab: Homelab, is_known: bool
) -> None:
    lab.reset("healthy")
    take_out(lab, "k3s-vm-pve3")
    mark(lab, "homelab: run of laptop-1f2e3d4c until 2100-01-01T00:00:00Z")
    if not is_known:
        lab.fault("on", do="error", times=1, command="k3s kubectl get")

    run = homelab("--via", "api", KUBECONFIG=None)

    assert run.exit_code == 4, run.text
    assert "run of laptop-1f2e3d4c until 2100" in run.err
    assert "k3s-vm-pve3" not in ready_members(lab)


@over_api_and_ssh
@pytest.mark.usefixtures("stopped_vm")
def test_expired_lock_is_taken_over(lab: Lab, homelab: Homelab, via: str) -> None:
    mark(lab, "homelab: run of laptop-1f2e3d4c until 2001-01-01T00:00:00Z")

    run = homelab("--via", via, **START_ONE)

    assert run.exit_code == 0, run.text
    assert (marked(lab)[0], marked(lab)[-1]) == ("PUT", "DELETE")
    assert pools(lab) == []


@pytest.mark.usefixtures("stopped_vm")
def test_lock_of_a_killed_run_from_this_machine_is_taken_over(lab: Lab, homelab: Homelab) -> None:
    with killed("POST", START):
        homelab(**START_ONE)
    assert pools(lab) == [POOL]

    run = homelab(**START_ONE)

    assert run.exit_code == 0, run.text
    assert pools(lab) == []


@pytest.mark.usefixtures("stopped_vm")
def test_lock_that_another_machine_has_taken_over_is_not_removed(lab: Lab, homelab: Homelab) -> None:
    with killed("DELETE", f"/pools/{POOL}"):
        homelab(**START_ONE)
    mark(lab, "homelab: run of laptop-1f2e3d4c until 2100-01-01T00:00:00Z")

    assert homelab(**START_ONE).exit_code == 0
    assert pools(lab) == [POOL]
    written = len(lab.writes)
    assert homelab(**START_ONE).exit_code == 0
    assert len(lab.writes) == written


def test_expired_lock_of_another_machine_is_removed_by_an_idle_run(lab: Lab, homelab: Homelab, via: str) -> None:
    lab.reset("healthy")
    assert homelab("--via", via).exit_code == 0
    mark(lab, "homelab: run of laptop-1f2e3d4c until 2020-01-01T00:00:00Z")
    written = len(lab.writes)

    assert homelab("--via", via, "--dry-run").exit_code == 0
    assert pools(lab) == [POOL]
    assert homelab("--via", via).exit_code == 0
    assert pools(lab) == []
    assert len(lab.writes) == written + 1


@pytest.mark.usefixtures("stopped_vm")
def test_lock_of_a_killed_run_is_removed_by_the_first_idle_run_that_can_read_it(lab: Lab, homelab: Homelab) -> None:
    with killed("DELETE", f"/pools/{POOL}"):
        homelab(**START_ONE)
    assert homelab("--dry-run", **START_ONE).exit_code == 0
    assert pools(lab) == [POOL]
    lab.fault("on", do="error", status=500, path="/pools")

    assert homelab("--via", "api", **START_ONE).exit_code == 0
    assert pools(lab) == [POOL]
    lab.clear_faults()
    assert homelab("--via", "api", **START_ONE).exit_code == 0
    assert pools(lab) == []


def test_lock_is_renewed_in_a_long_run(lab: Lab, homelab: Homelab, shared_clock: SteppingClock) -> None:
    before(lab, "POST /nodes/pve1/qemu/100/status/start", lambda: shared_clock.advance(700))

    run = homelab(**ONLY_PVE1)

    assert run.exit_code == 0, run.text
    assert "PUT" in marked(lab)
    assert pools(lab) == []


def test_run_stops_writing_after_losing_its_lock(lab: Lab, homelab: Homelab, shared_clock: SteppingClock) -> None:
    def take_over() -> None:
        shared_clock.advance(700)
        mark(lab, "homelab: run of laptop-1f2e3d4c until 2100-01-01T00:00:00Z")

    before(lab, "POST /nodes/pve1/qemu", take_over)

    run = homelab(**ONLY_PVE1)

    assert run.exit_code == 1, run.text
    assert "run of laptop-1f2e3d4c until 2100" in run.err
    assert pools(lab) == [POOL]
    assert nodes_with_running_vm(lab) == []


@pytest.mark.parametrize("is_made", [False, True], ids=["not made", "made"])
@pytest.mark.usefixtures("stopped_vm")
def test_run_checks_whether_it_has_the_lock_if_the_response_is_lost(lab: Lab, homelab: Homelab, is_made: bool) -> None:
    lab.fault("on", do="reset-after" if is_made else "reset", times=1, method="POST", path="/pools")

    run = homelab("--via", "api", **START_ONE)

    assert run.exit_code == 0, run.text
    assert ("cannot lock out runs" in run.err) is not is_made
    assert pools(lab) == []


def test_token_that_cannot_create_the_lock_pool_is_reported(lab: Lab, homelab: Homelab) -> None:
    run = homelab("--via", "api", API_TOKEN=limited_token(lab, ""), **ONLY_PVE3, **NO_JOIN)

    assert run.exit_code == 0, run.text
    assert "cannot lock out runs from other machines: " in run.err
    assert nodes_with_running_vm(lab) == ["pve3"]


def test_token_with_a_role_on_all_pools_takes_and_releases_the_lock_in_every_run(lab: Lab, homelab: Homelab) -> None:
    token = limited_token(lab, "")
    permit(lab, "/pool", "PVEPoolAdmin")

    for arguments in ((), ("--replace", "pve3")):
        written = len(lab.writes)
        run = homelab("--via", "api", *arguments, API_TOKEN=token, **ONLY_PVE3, **NO_JOIN)

        assert run.exit_code == 0, run.text
        assert "cannot lock out runs" not in run.err
        assert (lab.writes[written].what, lab.writes[-1].what) == ("POST /pools", f"DELETE /pools/{POOL}")
        assert pools(lab) == []


@pytest.mark.usefixtures("stopped_vm")
def test_lock_pool_is_not_created_when_the_token_could_not_see_it(lab: Lab, homelab: Homelab) -> None:
    token = limited_token(lab, "")
    lab.shell("pve1", "pveum role add Maker --privs Pool.Allocate")
    permit(lab, "/pool", "Maker")

    run = homelab("--via", "api", API_TOKEN=token, **START_ONE)

    assert run.exit_code == 0, run.text
    assert "cannot use pool homelab-run as a lock: the API token can create the pool, but cannot read it" in run.err
    assert nodes_with_running_vm(lab) == ["pve3"]
    assert pools(lab) == []


@pytest.mark.parametrize("moment", ["resize", "status/start"])
def test_vm_being_created_by_another_machine_without_a_lock_is_left_for_half_an_hour(
    lab: Lab, homelab: Homelab, shared_clock: SteppingClock, via: str, moment: str
) -> None:
    method = "PUT" if moment == "resize" else "POST"
    with killed(method, f"/nodes/pve3/qemu/[0-9]+/{moment}", after=moment != "resize"):
        homelab("--via", via, **ONLY_PVE3, **NO_JOIN)
    shutil.rmtree(homelab.home / "state")
    lab.shell("pve1", f"pvesh delete /pools/{POOL} && sleep 60")
    there = lab.snapshot()["vms"]

    meanwhile = homelab("--via", via, **ONLY_PVE3, **NO_JOIN)
    named = homelab("--via", via, "--replace", "pve3", **ONLY_PVE3, **NO_JOIN)
    planned = homelab("--via", via, "--dry-run", **ONLY_PVE3, **NO_JOIN)

    for run in (meanwhile, named, planned):
        assert run.exit_code == (1 if moment == "resize" else 3), run.text
        assert "VM k3s-vm-pve3 (vmid=100) is left unchanged: another run is creating it: " in run.err
    assert lab.snapshot()["vms"] == there
    shared_clock.advance(1801)
    assert homelab("--via", via, **ONLY_PVE3, **NO_JOIN).exit_code == 0
    (vm,) = lab.snapshot()["vms"].values()
    assert (vm["config"]["tags"], "being made by" in vm["config"]["description"]) == ("homelab", False)


def test_lock_hidden_from_the_token_counts_as_held(lab: Lab, homelab: Homelab) -> None:
    mark(lab, "homelab: run of laptop-1f2e3d4c until 2100-01-01T00:00:00Z")
    token = limited_token(lab, "")
    lab.shell("pve1", "pveum role add Maker --privs Pool.Allocate")
    permit(lab, "/pool", "Maker")

    run = homelab("--via", "api", API_TOKEN=token, **ONLY_PVE3, **NO_JOIN)

    assert run.exit_code == 4, run.text
    assert marked(lab) == ["POST"]


# --- interruptions -----------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("via", "number"), [("api", signal.SIGINT), ("ssh", signal.SIGTERM)], ids=["ctrl-c-api", "sigterm-ssh"]
)
def test_interrupted_run_finishes_the_current_operation_and_can_be_resumed(
    lab: Lab, homelab: Homelab, via: str, number: signal.Signals
) -> None:
    handler = signal.getsignal(signal.SIGTERM)
    before(lab, "POST /nodes/pve1/qemu", Ending(number).give)

    run = homelab("--via", via, **ONLY_PVE1)

    assert run.exit_code == 130, run.text
    assert "interrupted: stopping after the current operation" in run.err
    assert "k3s-vm-pve1 is not set up yet.\nInterrupted. To resume, run:" in run.err
    assert run.err.endswith(" --node pve1\n")
    assert "Traceback" not in run.err
    (vm,) = lab.snapshot()["vms"].values()
    assert (vm["status"], "homelab-unfinished" in vm["config"]["tags"]) == ("stopped", True)
    assert pools(lab) == []
    assert signal.getsignal(signal.SIGTERM) == handler

    made = uuids(lab)
    again = homelab("--via", via, **ONLY_PVE1)
    assert again.exit_code == 0, again.text
    assert nodes_with_running_vm(lab) == ["pve1"]
    assert made.keys() == uuids(lab).keys()


def test_interrupt_ends_the_wait_for_a_join(lab: Lab, homelab: Homelab) -> None:
    lab.fault("stuck-boot", vm="k3s-vm-pve1")
    settings = {"NODE_ENABLED_2": "0", "NODE_ENABLED_3": "0"}
    lab.later(120, lambda: os.kill(os.getpid(), signal.SIGINT))

    run = homelab(**settings)

    assert run.exit_code == 130, run.text
    assert nodes_with_running_vm(lab) == ["pve1"]
