"""The verdict for each VM, from what Proxmox and k3s report. Unknown is never treated as no."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import pytest

from homelab.context.cluster_lock import ClusterLock
from homelab.errors import Problem
from homelab.health_checker.checker.k3s_verdicts import why_not_member
from homelab.model import ClusterStatus, K3sFacts, Verdict
from support.changes import replace
from unit.builders import DAY_S, OTHER_UUID, PAUSED, STOPPED, agent_node, k3s_cluster, node_config, vm
from unit.observing import NO_ANSWER, QUORATE, observe, observed
from unit.proxmox_reads import NOW, ProxmoxReads, start_task

# --- running -----------------------------------------------------------------------------------------------------


def test_running_vm_is_healthy_if_no_cluster_is_configured() -> None:
    found = observed(ProxmoxReads([vm()]))

    assert (found.verdict, found.vm_title) == (Verdict.HEALTHY, "VM k3s-vm-pve1 (vmid=107)")


def test_for_a_healthy_vm_nothing_but_list_status_and_config_is_read() -> None:
    pve = ProxmoxReads([vm()])
    observe(pve, node_config())

    assert pve.asked == ["resources", "vm_status pve1 107", "vm_config pve1 107"]


def test_a_running_vm_that_is_being_backed_up_is_healthy() -> None:
    assert observed(ProxmoxReads([vm(lock="backup")])).verdict is Verdict.HEALTHY


def test_a_running_ready_member_is_healthy() -> None:
    assert observed(ProxmoxReads([vm()]), k3s=k3s_cluster(agent_node("k3s-vm-pve1"))).verdict is Verdict.HEALTHY


@pytest.mark.parametrize(
    ("k3s", "reason"),
    [
        (k3s_cluster(), "not in k3s yet"),
        (k3s_cluster(agent_node("k3s-vm-pve1", is_ready=False)), "is not Ready"),
        (k3s_cluster(agent_node("k3s-vm-pve1", system_uuid=OTHER_UUID)), "belongs to another machine"),
        (K3sFacts(is_wanted=True, problem=Problem("k3s cannot be asked", "no route", "")), "k3s cannot be asked"),
    ],
    ids=["no-node", "not-ready", "another-machine", "cannot-be-asked"],
)
def test_a_running_vm_that_is_not_a_proven_ready_member_is_joining(k3s: K3sFacts, reason: str) -> None:
    found = observed(ProxmoxReads([vm()]), k3s=k3s)

    assert found.verdict is Verdict.JOINING
    assert reason in found.reason


def test_membership_goes_by_the_name_in_lower_case() -> None:
    assert why_not_member(vm({"name": "K3s-VM-pve1"}), k3s_cluster(agent_node("k3s-vm-pve1"))) == ""


def test_a_vm_on_another_node_is_found_there_and_healthy() -> None:
    found = observed(ProxmoxReads([vm({"name": "k3s-vm-pve1"}, node="pve2")]))

    assert (found.verdict, found.found.node) == (Verdict.HEALTHY, "pve2")


# --- down --------------------------------------------------------------------------------------------------------


def test_a_stopped_vm_is_stopped_with_its_power_history() -> None:
    found = observed(ProxmoxReads([vm(**STOPPED)]))

    assert (found.verdict, found.reason, found.guards) == (Verdict.STOPPED, "VM is stopped", ())
    assert found.power.host_uptime_s == 30 * DAY_S
    assert found.power.host_boot_time == NOW - 30 * DAY_S
    assert found.power.last_vm_start_time == NOW - DAY_S
    assert not found.power.host_booted_after_vm


def test_paused_vm_is_paused_and_its_last_start_is_derived_from_its_uptime() -> None:
    found = observed(ProxmoxReads([vm(**PAUSED, uptime_s=3600)]))

    assert (found.verdict, found.reason) == (Verdict.PAUSED, "VM is paused")
    assert found.power.last_vm_start_time == NOW - 3600


@pytest.mark.parametrize("down", [STOPPED, PAUSED], ids=["stopped", "paused"])
def test_last_start_of_a_vm_precedes_a_host_reboot(down: Mapping[str, Any]) -> None:
    found = observed(ProxmoxReads([vm(**{**down, "uptime_s": DAY_S})], uptime_s=1200))

    assert found.power.host_booted_after_vm


def test_only_successful_starts_count_as_the_last_start() -> None:
    rows = [
        start_task(NOW - 10, exit_status="start failed: exit code 1"),
        start_task(NOW - 20, end_time=None, exit_status=""),
        start_task(NOW - 30, kind="qmstop"),
        start_task(NOW - 40, exit_status="WARNINGS: 1"),
        start_task(NOW - 50),
    ]

    assert observed(ProxmoxReads([vm(**STOPPED)], task_rows=rows)).power.last_vm_start_time == NOW - 40


def test_starts_of_an_earlier_vm_with_the_same_vmid_do_not_count() -> None:
    made = vm({"meta": f"creation-qemu=10.0.13,ctime={NOW - 60}"}, **STOPPED)

    assert observed(ProxmoxReads([made], task_rows=[start_task(NOW - 90)])).power.last_vm_start_time is None
    assert observed(ProxmoxReads([made], task_rows=[start_task(NOW - 60)])).power.last_vm_start_time == NOW - 60


def test_tasks_of_the_vm_that_had_the_vmid_before_a_clone_do_not_count() -> None:
    """A clone keeps the creation time of its original."""
    rows = [start_task(NOW - 30, kind="qmdestroy"), start_task(NOW - 40, kind="qmstop"), start_task(NOW - 60)]

    power = observed(ProxmoxReads([vm(**STOPPED)], task_rows=rows)).power

    assert (power.last_vm_start_time, power.last_power_task) == (None, None)
    rows[0] = start_task(NOW - 30, kind="qmdestroy", exit_status="can't remove VM 100 - protection mode enabled")
    assert observed(ProxmoxReads([vm(**STOPPED)], task_rows=rows)).power.last_vm_start_time == NOW - 60


@pytest.mark.parametrize(
    ("stop", "backup", "last"),
    [
        ({}, {}, "qmstart"),
        ({}, {"vmid": "107"}, "qmstart"),
        ({}, {"vmid": "108"}, "qmshutdown"),
        ({}, {"start_time": NOW - 50}, "qmshutdown"),
        ({"user": "bob@pve"}, {}, "qmshutdown"),
        ({"token_id": "app"}, {}, "qmshutdown"),
        ({"kind": "qmstop"}, {}, "qmstop"),
        ({}, {"upid": "takes snapshots"}, "qmshutdown"),
    ],
)
def test_shutdown_by_a_backup_is_followed_by_a_start(stop: dict[str, str], backup: dict[str, Any], last: str) -> None:
    """Proxmox lists no task for that start."""
    job = {"start_time": NOW - 90, "kind": "vzdump", "vmid": "", "end_time": NOW - 10, "upid": "stops", **backup}
    rows = [start_task(NOW - 60, **{"kind": "qmshutdown", **stop}), start_task(**job)]
    logs = {"stops": ("INFO: backup mode: stop", "INFO: stopping virtual guest")}

    power = observed(ProxmoxReads([vm(**STOPPED)], task_rows=rows, task_logs=logs)).power

    assert power.last_power_task is not None
    assert power.last_power_task.kind == last


def test_starts_before_a_restore_from_a_backup_do_not_count() -> None:
    rows = [start_task(NOW - 30, kind="qmrestore"), start_task(NOW - 60)]

    found = observed(ProxmoxReads([vm(**STOPPED)], task_rows=rows))

    assert found.power.last_vm_start_time is None
    assert found.power.host_booted_after_vm  # so it is started instead of rebuilt


def test_a_vm_without_any_start_on_record_counts_as_run_before_the_boot() -> None:
    found = observed(ProxmoxReads([vm(**STOPPED)], task_rows=[]))

    assert found.power.last_vm_start_time is None
    assert found.power.host_booted_after_vm


@pytest.mark.parametrize("down", [STOPPED, PAUSED], ids=["stopped", "paused"])
def test_an_uptime_that_cannot_be_read_is_not_guessed(down: Mapping[str, Any]) -> None:
    found = observed(ProxmoxReads([vm(**down)], failing={"host": NO_ANSWER, "host_time": NO_ANSWER}))

    assert (found.power.host_uptime_s, found.power.host_boot_time) == (None, None)
    assert found.power.host_booted_after_vm


def upid(up_for_s: int) -> str:
    """Return the UPID of a task that started at this host uptime."""
    return f"UPID:pve1:0000C5A3:{up_for_s * 100:08X}:68E77800:qmstart:107:root@pam:"


UP_S = 30 * DAY_S


@pytest.mark.parametrize(
    ("ahead_s", "task", "is_known"),
    [
        (0, {}, True),
        (200, {}, True),
        (0, {"upid": upid(UP_S - 3600)}, True),
        (-3600, {}, False),
        (3600, {}, False),
        (-200_000_000, {}, False),
        (0, {"start_time": NOW + 7200}, False),
        (0, {"upid": upid(UP_S + 9 * DAY_S)}, False),
        (0, {"upid": upid(30)}, False),
    ],
    ids=[
        *("agree", "nearly", "same-boot", "behind", "ahead", "2020", "in-the-future", "up-for-longer-than-now"),
        "clock-set-since",
    ],
)
def test_whether_a_host_booted_after_the_last_start_is_known_only_where_times_agree(
    ahead_s: int, task: dict[str, Any], is_known: bool
) -> None:
    rows = [start_task(**{"start_time": NOW - 3600, **task})]

    power = observed(ProxmoxReads([vm(**STOPPED)], task_rows=rows, uptime_s=UP_S, ahead_s=ahead_s)).power

    assert power.host_booted_after_vm is not is_known
    assert (power.clock_trouble == "") is is_known


@pytest.mark.parametrize(
    ("ahead_s", "up_for_s", "is_since_boot"),
    [(0, UP_S - 3600, True), (-3600, UP_S - 3600, True), (0, 600, False), (-200_000_000, UP_S - 3600, False)],
    ids=["right", "always-an-hour-behind", "before-the-boot", "each-boot-in-2020"],
)
def test_stop_since_boot_is_determined_by_the_host_clock_alone(
    ahead_s: int, up_for_s: int, is_since_boot: bool
) -> None:
    """Scheduled runs must leave it off even on a host whose clock is not synchronized."""
    rows = [start_task(NOW + ahead_s - 3600, kind="qmstop", upid=upid(up_for_s))]

    power = observed(ProxmoxReads([vm(**STOPPED)], task_rows=rows, uptime_s=UP_S, ahead_s=ahead_s)).power

    assert power.was_stopped_since_boot is is_since_boot


BROKEN = "start failed: QEMU exited with code 1"


@pytest.mark.parametrize(
    ("rows", "failure"),
    [
        ([{"exit_status": "unsupported machine type"}], ("unsupported machine type", False)),
        ([{"exit_status": BROKEN}], ("kvm: -device nonsense: not found", False)),
        ([{"exit_status": BROKEN, "upid": "no memory"}], ("kvm: cannot set up guest memory 'pc.ram'", True)),
        ([{"exit_status": "bridge 'vmbr9' does not exist"}], ("bridge 'vmbr9' does not exist", True)),
        ([{"kind": "qmstop"}, {"exit_status": "no"}], ("no", False)),
        ([{"kind": "vncproxy"}, {"kind": "vzdump"}, {"exit_status": "no"}], ("no", False)),
        ([{}, {"exit_status": "no"}], None),
        ([{"exit_status": "VM 100 already running"}], None),
        ([{"kind": "qmconfig"}, {"exit_status": "no"}], None),
        ([{"kind": "qmrestore"}, {"exit_status": "no"}], None),
        ([{"exit_status": "no", "start_time": NOW - 30 * DAY_S + 500}], None),
        ([{"exit_status": "no"}, {"exit_status": "no", "vmid": "999"}], ("no", True)),
        ([{"exit_status": "no"}, {"vmid": "999"}], ("no", False)),
        ([{"exit_status": "no"}, {"exit_status": "no", "vmid": "999", "start_time": NOW - DAY_S}], ("no", False)),
    ],
    ids=[
        *("by-proxmox", "by-qemu", "no-memory", "no-bridge", "stopped-since", "looked-at-since", "started-since"),
        *(
            "was-running",
            "changed-since",
            "restored-since",
            "host-was-coming-up",
            "no-vm-starts",
            "another-starts",
            "long-before",
        ),
    ],
)
def test_a_failed_start_counts_until_the_vm_is_started_or_changed(
    rows: list[dict[str, Any]], failure: tuple[str, bool] | None
) -> None:
    """The newest task comes first. Causes that may lie outside the VM are distinguished."""
    tasks = [start_task(**{"start_time": NOW - 60 * (ago + 1), **row}) for ago, row in enumerate(rows)]
    logs = {
        "UPID:...": ("kvm: -device nonsense: not found",),
        "no memory": ("kvm: cannot set up guest memory 'pc.ram'",),
    }

    assert observed(ProxmoxReads([vm(**STOPPED)], task_rows=tasks, task_logs=logs)).power.start_failure == failure


HALF_MADE = {"tags": "homelab;homelab-unfinished"}
"""Such a VM is deleted and created again, whereas any other keeps what it has."""


def test_deletion_candidate_gets_all_proxmox_and_k3s_guards() -> None:
    pve = ProxmoxReads([vm({"protection": "1", **HALF_MADE}, **STOPPED)], failing={"has_snapshots": NO_ANSWER})

    found = observed(pve, k3s=K3sFacts(is_wanted=True, problem=Problem("k3s cannot be asked", "no route", "")))

    assert [guard.sentence for guard in found.guards] == [
        "it is protected in Proxmox",
        "its snapshots cannot be read",
        "k3s is unreachable, and this VM may be part of the cluster",
    ]


@pytest.mark.parametrize(
    ("unread", "values"),
    [
        *((one, HALF_MADE) for one in ("has_snapshots", "own_firewall", "vm_acl_paths", "replication_jobs")),
        ("present_config", HALF_MADE),
        ("present_config", {}),
        ("disks_of_vm", {}),
    ],
)
def test_unreadable_attachments_guard_the_vm(unread: str, values: Mapping[str, str]) -> None:
    (guard,) = observed(ProxmoxReads([vm(values, **STOPPED)], failing={unread: NO_ANSWER})).guards

    assert "cannot be read" in guard.sentence


def test_attachments_that_a_rebuild_keeps_do_not_block_it() -> None:
    pve = ProxmoxReads([vm({"protection": "1"}, **STOPPED)], failing={"has_snapshots": NO_ANSWER})

    assert observed(pve).guards == ()


def test_a_disk_that_is_to_be_detached_at_the_next_start_guards_its_vm() -> None:
    (guard,) = observed(ProxmoxReads([vm(**STOPPED)], until_start={"scsi1": "tank:vm-107-disk-1,size=18T"})).guards

    assert guard.sentence == "it has the additional disk scsi1 (tank:vm-107-disk-1)"


BACKED_UP = {"status": "running", "qmpstatus": "prelaunch", "lock": "backup"}


@pytest.mark.parametrize("power", [{**STOPPED, "lock": "suspended"}, {**STOPPED, "lock": "backup"}, BACKED_UP])
def test_a_vm_that_is_to_stay_off_may_be_locked(power: Mapping[str, Any]) -> None:
    """Otherwise cron would mail each backup of the VM as a new problem."""
    found = observed(ProxmoxReads([vm({"tags": "homelab;homelab-keep"}, **power)], active=[start_task(NOW - 5)]))

    assert (found.verdict, found.is_off) == (Verdict.STOPPED, True)


# --- unfinished --------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("power", [{}, STOPPED, PAUSED, {**STOPPED, "lock": "create"}])
def test_tagged_vm_is_unfinished_in_any_power_state(power: Mapping[str, Any]) -> None:
    found = observed(ProxmoxReads([vm({"tags": "homelab;homelab-unfinished"}, **power)]))

    assert found.verdict is Verdict.UNFINISHED


def test_an_unfinished_vm_whose_start_tasks_cannot_be_read_is_unknown_not_never_booted() -> None:
    pve = ProxmoxReads([vm({"tags": "homelab-unfinished"}, **STOPPED)], failing={"tasks": NO_ANSWER})

    assert observed(pve).verdict is Verdict.UNKNOWN


@pytest.mark.parametrize(
    ("rows", "has_never_run"),
    [
        ([("qmcreate", -10)], True),
        ([("qmcreate", -10), ("qmconfig", 30)], True),
        ([("qmcreate", -10), ("qmstart", 30)], False),
        ([("qmcreate", -10), ("qmigrate", 30)], False),
        ([("qmcreate", -7200), ("qmdestroy", -3600)], False),
        ([("qmconfig", 30)], False),
        ([], False),
    ],
    ids=["made", "made-and-changed", "started", "migrated", "made-elsewhere", "rotated", "empty"],
)
def test_vm_with_a_creation_task_and_no_later_start_has_never_run(
    rows: list[tuple[str, int]], has_never_run: bool
) -> None:
    created_at = NOW - 3600
    found = vm({"tags": "homelab-unfinished", "meta": f"creation-qemu=10.0.13,ctime={created_at}"}, **STOPPED)
    tasks = [start_task(created_at + after_s, kind=kind) for kind, after_s in rows]

    assert observed(ProxmoxReads([found], task_rows=tasks)).power.has_never_run is has_never_run


# --- unknown -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("qmpstatus", ["internal-error", "guest-panicked", "prelaunch", "suspended", "finish-migrate"])
def test_a_vm_in_any_other_state_is_unknown_with_a_command_that_shows_more(qmpstatus: str) -> None:
    found = observed(ProxmoxReads([vm(qmpstatus=qmpstatus)]))

    assert found.verdict is Verdict.UNKNOWN
    assert qmpstatus in found.reason
    assert "qm status 107 --verbose" in found.cure
    assert "qm stop 107; qm start 107" in found.cure
    assert "delete" not in found.cure


def test_a_state_that_proxmox_does_not_detail_is_unknown() -> None:
    found = observed(ProxmoxReads([vm(status="unknown", qmpstatus="")]))

    assert (found.verdict, found.reason) == (Verdict.UNKNOWN, "VM state is unknown")


@pytest.mark.parametrize(
    "power",
    [STOPPED, PAUSED, {"qmpstatus": "prelaunch"}],
    ids=["stopped", "paused", "backup-of-a-stopped-vm"],
)
def test_a_locked_vm_that_does_not_run_is_unknown(power: Mapping[str, Any]) -> None:
    found = observed(ProxmoxReads([vm(**power, lock="backup")]))

    assert (found.verdict, found.reason) == (Verdict.UNKNOWN, "VM is locked (backup)")
    assert "qm unlock 107" in found.cure


def test_the_pools_that_can_be_seen_are_noted(monkeypatch: pytest.MonkeyPatch) -> None:
    noticed: list[frozenset[str]] = []
    monkeypatch.setattr(ClusterLock, "note_pools", lambda _, pools: noticed.append(pools))
    reads = ProxmoxReads([vm()], pools=frozenset({"homelab-run"}))
    observe(reads, node_config())
    assert noticed == [{"homelab-run"}]


@pytest.mark.parametrize("tags", ["homelab", "homelab;homelab-unfinished"])
def test_a_vm_on_which_a_task_runs_is_unknown(tags: str) -> None:
    pve = ProxmoxReads([vm({"tags": tags}, **STOPPED)], active=[start_task(NOW, kind="vzdump", exit_status="")])

    found = observed(pve)

    assert found.verdict is Verdict.UNKNOWN
    assert "vzdump" in found.reason
    assert "--source active" in found.cure


@pytest.mark.parametrize("cluster", [replace(QUORATE, is_quorate=False), None], ids=["no-quorum", "not-asked"])
def test_without_quorum_a_vm_that_is_down_is_unknown(cluster: ClusterStatus | None) -> None:
    found = observed(ProxmoxReads([vm(**STOPPED)]), cluster=cluster)

    assert found.verdict is Verdict.UNKNOWN
    assert "VM is stopped" in found.reason
    assert "no quorum" in found.reason
    assert "pvecm status" in found.cure


def test_without_quorum_a_running_vm_is_still_healthy() -> None:
    assert observed(ProxmoxReads([vm()]), cluster=None).verdict is Verdict.HEALTHY


def test_stopped_vm_that_moved_after_the_command_began_is_left_alone() -> None:
    found = observed(ProxmoxReads([vm({"name": "k3s-vm-pve1"}, node="pve2", **STOPPED)]))

    assert found.verdict is Verdict.UNKNOWN
    assert found.reason.startswith("VM is stopped, but it is on pve2")
    assert "try again" in found.cure


@pytest.mark.parametrize("read", ["vm_status", "vm_config", "active_tasks"])
def test_a_vm_that_cannot_be_asked_is_unknown(read: str) -> None:
    found = observed(ProxmoxReads([vm(**STOPPED)], failing={read: NO_ANSWER}))

    assert (found.verdict, found.cure) == (Verdict.UNKNOWN, "is it switched on?")
    assert "connection refused" in found.reason


def test_vm_that_disappears_during_inspection_is_unknown_not_absent() -> None:
    assert observed(ProxmoxReads([vm()], vanished=frozenset({107}))).verdict is Verdict.UNKNOWN


def test_when_the_vms_cannot_be_listed_no_vm_is_absent() -> None:
    found = observed(ProxmoxReads(failing={"resources": NO_ANSWER}))

    assert found.verdict is Verdict.UNKNOWN
    assert "cannot be listed" in found.reason
    assert found.cure == "is it switched on?"


def test_one_failing_node_does_not_hide_the_others() -> None:
    first, second = vm(**STOPPED), vm(node="pve2", vmid=108)

    found = observe(
        ProxmoxReads([first, second]),
        node_config(1),
        node_config(2),
        unreached={"pve1": Problem("pve1 does not answer", "timed out", "is it switched on?")},
    )

    assert [node.verdict for node in found.nodes] == [Verdict.UNREACHABLE, Verdict.HEALTHY]
    assert found.nodes[0].reason == "pve1 does not answer: timed out"
    assert found.nodes[0].cure == "is it switched on?"
