"""Rebuilds that overlap with a Proxmox backup job."""

from __future__ import annotations

from functools import partial
from typing import Any

import pytest

from pvelab.lab import Arrival, Lab
from support.scenarios.harness import Homelab
from support.scenarios.interruptions import left_over
from support.scenarios.long_waits import with_sparse_polling
from support.scenarios.world import ALL_MEMBERS, asked, before, nodes_with_running_vm, ready_members, uuids, work_on

pytestmark = with_sparse_polling


VM = "/nodes/pve3/qemu/102"
WAITING = "waiting up to 1h for the Proxmox backup of VM 102"


@pytest.fixture
def old(lab: Lab) -> str:
    """The OS disk of the VM on pve3 in a healthy cluster."""
    lab.reset("healthy")
    return uuids(lab)[102]


def is_new_disk(arrival: Arrival) -> bool:
    return asked(arrival) == f"POST {VM}/config" or "import-from" in arrival.command_line


def backup_begins(lab: Lab, seconds: float = 120) -> None:
    lab.fault("slow-tasks", kind="vzdump", seconds=seconds)
    lab.fault("backup-begins", vmid=102)


def backups_run(lab: Lab) -> bool:
    return "vzdump" in lab.shell("pve3", "pvesh get /nodes/pve3/tasks --source active --output-format json")


def assert_rebuilt(lab: Lab, old: str) -> None:
    assert uuids(lab)[102] != old
    assert (ready_members(lab), left_over(lab)) == (ALL_MEMBERS, {})


def test_rebuild_over_ssh_waits_for_a_backup_that_begins_while_the_vm_is_off(
    lab: Lab, homelab: Homelab, old: str
) -> None:
    before(lab, is_new_disk, lambda: backup_begins(lab))

    run = homelab("--via", "ssh", "--replace", "pve3")

    assert run.exit_code == 0, run.text
    assert WAITING in run.err
    assert_rebuilt(lab, old)


@pytest.mark.parametrize(
    "moments",
    [
        [
            (f"POST {VM}/status/shutdown", f"GET {VM}/status/current"),
            (f"POST {VM}/status/shutdown", f"PUT {VM}/resize"),
            (f"POST {VM}/status/start", f"PUT {VM}/config"),
        ],
        [(is_new_disk, f"GET {VM}/status/current")],
        [(is_new_disk, f"POST {VM}/status/start")],
    ],
    ids=["after-shutdown-at-resize-and-after-boot", "with-the-new-disk", "at-start"],
)
def test_rebuild_waits_for_a_backup_at_any_step(
    lab: Lab, homelab: Homelab, old: str, moments: list[tuple[Any, str]]
) -> None:
    """Each moment is a pair of requests: a backup begins at the second, once the first has been seen."""
    for after, at in moments:
        before(lab, after, partial(before, lab, at, lambda: backup_begins(lab)))

    run = homelab("--replace", "pve3")

    assert run.exit_code == 0, run.text
    assert run.err.count(f"{WAITING}\n") == len(moments), run.err
    assert_rebuilt(lab, old)


def test_backup_that_takes_over_an_hour_is_reported_and_the_next_run_resumes(
    lab: Lab, homelab: Homelab, old: str
) -> None:
    before(lab, is_new_disk, lambda: backup_begins(lab, 4000))

    run = homelab("--replace", "pve3")

    assert run.exit_code == 3, run.text
    assert "is unfinished: the Proxmox backup of VM 102 did not finish within 1h" in run.err
    lab.clear_faults()
    lab.shell("pve3", "sleep 400")
    lab.wait_until(lambda: not backups_run(lab))
    assert homelab("--cron", BACKUP_DIR="off").exit_code == 0
    assert_rebuilt(lab, old)


@pytest.mark.usefixtures("old")
def test_lock_that_no_backup_holds_is_not_waited_for(lab: Lab, homelab: Homelab) -> None:
    before(lab, f"POST {VM}/status/start", lambda: lab.shell("pve3", "qm set 102 --lock backup"))

    run = homelab("--replace", "pve3")

    assert run.exit_code == 3, run.text
    assert WAITING not in run.err
    assert "qm unlock" in run.err


@pytest.mark.parametrize(("vmids", "is_waited_for"), [("", True), ("900+901", False)])
def test_vm_is_not_shut_down_while_a_backup_job_may_reach_it(
    lab: Lab, homelab: Homelab, old: str, vmids: str, is_waited_for: bool
) -> None:
    lab.fault("backup-job", node="pve3", vmids=vmids)
    during: list[bool] = []
    before(lab, f"POST {VM}/status/shutdown", lambda: during.append(backups_run(lab)))

    run = homelab("--replace", "pve3")

    assert (run.exit_code, during) == (0, [not is_waited_for]), run.text
    assert_rebuilt(lab, old)


def test_job_that_begins_while_the_vm_is_drained_leaves_it_running(lab: Lab, homelab: Homelab, old: str) -> None:
    before(lab, r".*kubectl drain.*", lambda: lab.fault("backup-job", node="pve3"))

    run = homelab("--replace", "pve3")

    assert run.exit_code == 3, run.text
    assert "cannot rebuild VM k3s-vm-pve3 (vmid=102): a backup has started on pve3" in run.err
    assert (uuids(lab)[102], nodes_with_running_vm(lab)) == (old, ["pve1", "pve2", "pve3"])
    assert left_over(lab) == {}


@pytest.mark.usefixtures("old")
def test_scheduled_renewal_leaves_its_turn_to_a_later_run(lab: Lab, homelab: Homelab) -> None:
    lab.fault("image-renewed", days=30)
    lab.fault("backup-job", node="pve3")

    run = homelab("--cron", RENEW_AFTER_DAYS="1", RENEW_WINDOW="00:00-24:00", BACKUP_DIR="off")

    assert run.exit_code == 0, run.text
    assert "k3s-vm-pve3 was not renewed yet: a backup is running on pve3" in run.text
    assert work_on(lab) == []
