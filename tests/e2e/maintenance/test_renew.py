"""`homelab renew` rebuilds VMs that have an older OS, one at a time."""

from __future__ import annotations

import json
import re
import signal
from typing import Any

import pytest

from pvelab.lab import Lab
from support.scenarios.harness import Homelab
from support.scenarios.interruptions import Ending, killed, left_over
from support.scenarios.long_waits import with_sparse_polling
from support.scenarios.world import (
    ALL_MEMBERS,
    ONLY_PVE3,
    before,
    cannot_move_data,
    change,
    create,
    k3s,
    power_off,
    ready_members,
    system_disk,
    until_not_ready,
    vm_on,
)

pytestmark = with_sparse_polling


NODES = ("pve1", "pve2", "pve3")


def systems(lab: Lab) -> dict[str, str]:
    """The disk that each VM boots from, by node."""
    return {node: system_disk(vm_on(lab, node)[1]) for node in NODES}


def membership(lab: Lab) -> tuple[Any, ...]:
    """The Nodes with their UIDs, and the members of etcd."""
    cluster = k3s(lab)
    return {name: node["uid"] for name, node in cluster["nodes"].items()}, cluster["members"]


def renewed(text: str) -> list[str]:
    """Return the VMs that were rebuilt, in order."""
    return re.findall(r"^\S+: VM (\S+) \(vmid=\d+\) rebuilt ", text, re.MULTILINE)


@pytest.fixture
def old_home(lab: Lab) -> dict[str, str]:
    """Set up three VMs for which a newer image exists, and return their OS disks."""
    lab.reset("healthy")
    lab.fault("image-renewed", days=30)
    return systems(lab)


def test_every_vm_gets_a_fresh_os_agents_first(lab: Lab, homelab: Homelab, old_home: dict[str, str]) -> None:
    members = membership(lab)

    run = homelab("renew")

    assert run.exit_code == 0, run.text
    assert all(after != old_home[node] for node, after in systems(lab).items())
    assert (membership(lab), ready_members(lab)) == (members, ALL_MEMBERS)
    assert re.findall(r"^(k3s-vm-\S+): rebuild", run.out, re.MULTILINE)[0] == "k3s-vm-pve3"
    assert run.out.count("rebuilt with a fresh OS\n") == 3
    assert re.findall(r" undo (\S+)$", run.out, re.MULTILINE) == ["NAME"]
    assert homelab("renew").out.count("it already has the newest image") == 3


def test_status_lists_the_vms_that_are_left_on_the_old_release(lab: Lab, homelab: Homelab) -> None:
    lab.reset("healthy")
    assert "OS release" not in homelab("status").out
    lab.fault("image-renewed", name="resolute-server-cloudimg-amd64.img")
    env = {"ISO_URL": lab.env["ISO_URL"].replace("noble", "resolute"), "ISO_NAME": None}
    assert "it has Ubuntu 24.04, and ISO_URL has Ubuntu 26.04" in homelab("plan", **env).out

    run = homelab("renew", "k3s-vm-pve3", **env)

    assert run.exit_code == 0, run.text
    assert "k3s-vm-pve3: rebuild with Ubuntu 26.04 in place of Ubuntu 24.04" in run.out
    status = homelab("status", **env)
    assert status.exit_code == 0, status.text
    assert "Ubuntu 24.04 on k3s-vm-pve1, k3s-vm-pve2; ISO_URL has Ubuntu 26.04" in status.out
    assert json.loads(homelab("status", "--json").out)["newer"]["os_releases"] == [
        {"vm": "k3s-vm-pve3", "installed": "Ubuntu 26.04", "wanted": "Ubuntu 24.04"}
    ]
    lab.clear_faults()
    status = homelab("status")
    assert "ISO_URL has Ubuntu 24.04, so a rebuild would downgrade" in status.out
    assert "renew k3s-vm-pve3" not in status.out
    assert "from Ubuntu 26.04 back to Ubuntu 24.04" in homelab("plan", "rebuild", "pve3").text


def test_new_vm_is_renewed_over_ssh_only_once_there_is_a_newer_image(lab: Lab, homelab: Homelab) -> None:
    lab.reset("healthy", without="pve3")
    assert homelab(**ONLY_PVE3).exit_code == 0
    old, members = systems(lab), membership(lab)
    assert "it already has the newest image" in homelab("plan", "renew", **ONLY_PVE3).out
    assert (homelab("renew", **ONLY_PVE3).exit_code, systems(lab)) == (0, old)
    lab.fault("image-renewed", days=30)

    run = homelab("renew", "--via", "ssh", **ONLY_PVE3)

    assert run.exit_code == 0, run.text
    assert systems(lab)["pve3"] != old["pve3"]
    assert (membership(lab), ready_members(lab)) == (members, ALL_MEMBERS)
    assert "it already has the newest image" in homelab("renew", **ONLY_PVE3).out


@pytest.mark.core
def test_only_the_vms_that_are_named_are_renewed(lab: Lab, homelab: Homelab, old_home: dict[str, str]) -> None:
    run = homelab("renew", "pve1", "k3s-vm-pve2")

    assert (run.exit_code, set(renewed(run.err))) == (0, {"k3s-vm-pve1", "k3s-vm-pve2"}), run.text
    assert systems(lab)["pve3"] == old_home["pve3"]
    assert len(set(systems(lab).values()) & set(old_home.values())) == 1
    assert homelab("renew", "nobody").exit_code == 2


@pytest.mark.usefixtures("old_home")
def test_after_ctrl_c_only_the_vms_that_are_left_are_named(lab: Lab, homelab: Homelab) -> None:
    before(lab, "POST /nodes/pve1/qemu/[0-9]+/status/shutdown.*", Ending(signal.SIGINT).give)

    run = homelab("renew", "pve1", "pve2", "pve3")

    assert (run.exit_code, "k3s-vm-pve3" in renewed(run.err)) == (130, True), run.text
    (command,) = set(re.findall(r"homelab\S* .*renew .*$", run.err, re.MULTILINE))
    assert command.endswith(" renew k3s-vm-pve1 k3s-vm-pve2")


@pytest.mark.usefixtures("old_home")
def test_plan_names_what_each_vm_would_get_and_changes_nothing(lab: Lab, homelab: Homelab) -> None:
    there, writes = lab.snapshot(), len(lab.writes)

    runs = [homelab("plan", "renew"), homelab("renew", "--dry-run")]

    lines = "k3s-vm-pve3: rebuild\nk3s-vm-pve1: rebuild\nk3s-vm-pve2: rebuild\n"
    assert [(run.exit_code, run.out.partition("Downtime")[0]) for run in runs] == [(0, lines)] * 2, runs[0].text
    assert (lab.snapshot(), len(lab.writes)) == (there, writes)


def test_countdown_on_a_terminal_can_be_cancelled_and_is_skipped_by_yes(
    lab: Lab, homelab: Homelab, old_home: dict[str, str]
) -> None:
    cancelled = homelab.at_terminal("n\n", "renew", "pve3")

    assert (cancelled.exit_code, lab.writes) == (1, []), cancelled.text
    assert "Renewing 1 VM in 10s" in cancelled.err

    run = homelab.at_terminal("n\n", "renew", "pve3", "--yes")

    assert run.exit_code == 0, run.text
    assert systems(lab)["pve3"] != old_home["pve3"]


def test_missing_vm_is_counted_and_fails_both_plan_and_run_if_it_is_named(lab: Lab, homelab: Homelab) -> None:
    lab.reset("healthy", without="pve3")

    run = homelab("renew", **ONLY_PVE3)

    assert (run.exit_code, "0 of 1 VM running, 1 missing" in run.out) == (0, True), run.text
    assert homelab("plan", "renew", "pve3").exit_code == homelab("renew", "pve3").exit_code == 3
    assert lab.writes == []


def test_unbootable_image_briefly_affects_one_vm_and_is_not_retried(
    lab: Lab, homelab: Homelab, old_home: dict[str, str]
) -> None:
    lab.fault("stuck-first-boot")

    run = homelab("renew")
    lab.clear_faults()
    lab.fault("image-renewed", days=30)

    assert (run.exit_code, "was rolled back to its old OS: its new OS failed" in run.err) == (3, True), run.text
    assert "not renewed because of this failure: k3s-vm-pve1, k3s-vm-pve2" in run.out
    assert systems(lab) == old_home
    assert "failed or was rolled back" in homelab("plan", "renew").out
    assert homelab("renew", "k3s-vm-pve3").exit_code == 0
    assert systems(lab)["pve3"] != old_home["pve3"]


@pytest.mark.parametrize(("step", "other"), [("shutdown", "pve3"), ("start", "pve2")])
def test_killed_renewal_resumes(lab: Lab, homelab: Homelab, old_home: dict[str, str], step: str, other: str) -> None:
    """The VM on pve3 has its turn before the one on pve1, and the VM on pve2 after it."""
    members = membership(lab)
    settings = {"NODE_ENABLED_2" if other == "pve3" else "NODE_ENABLED_3": "0"}
    with killed("POST", rf"/nodes/pve1/qemu/\d+/status/{step}"):
        homelab("renew", **settings)

    preview = homelab("plan", "renew", **settings)
    run = homelab("renew", **settings)

    assert (preview.exit_code, run.exit_code) == (0, 0), preview.text + run.text
    assert {node for node, disk in systems(lab).items() if disk != old_home[node]} == {"pve1", other}
    assert (membership(lab), ready_members(lab), left_over(lab)) == (members, ALL_MEMBERS, {})


UNATTENDED = {"RENEW_AFTER_DAYS": "5", "RENEW_WINDOW": "00:00-24:00"}


def test_unattended_runs_renew_one_vm_each_in_their_window(
    lab: Lab, homelab: Homelab, old_home: dict[str, str]
) -> None:
    assert homelab("--cron").out == ""
    assert homelab("--cron", **(UNATTENDED | {"RENEW_AFTER_DAYS": "400"})).out == ""
    assert systems(lab) == old_home

    nights = [homelab("--cron", NODE_ENABLED_2="0", **UNATTENDED) for _ in range(3)]

    assert [run.exit_code for run in nights] == [0] * 3, nights[0].text
    found = [re.findall(r"VM (\S+) .*\) rebuilt", run.out) for run in nights]
    assert found == [["k3s-vm-pve3"], ["k3s-vm-pve1"], []]
    assert ready_members(lab) == ALL_MEMBERS


def test_failed_renewal_pauses_the_scheduled_ones_and_says_so_once(
    lab: Lab, homelab: Homelab, old_home: dict[str, str]
) -> None:
    script = homelab.home / "setup.sh"
    script.write_text("#!/bin/sh\nfalse\n")
    settings = UNATTENDED | {"VM_SETUP_SCRIPT": str(script), "BACKUP_DIR": "off"}
    assert "was rolled back" in homelab("--cron", **settings).text
    script.write_text("#!/bin/sh\ntrue\n")

    first = homelab("--cron", **settings)
    homelab("--cron", BACKUP_DIR="off")  # outside the window
    second = homelab("--cron", **settings)

    assert (first.exit_code, "automatic renewals are paused" in first.text) == (0, True), first.text
    assert (second.text, systems(lab)) == ("", old_home)
    assert "renew k3s-vm-pve3" in first.text
    assert homelab("renew", "k3s-vm-pve3", **settings).exit_code == 0
    assert "VM k3s-vm-pve1 (vmid=100) rebuilt" in homelab("--cron", **settings).out


def test_renewal_that_fails_before_the_new_os_starts_takes_one_vm_down_once_a_night(
    lab, homelab, shared_clock, old_home
):
    def count_shutdowns_after(hours):
        shared_clock.advance(hours * 3600)
        homelab("--cron", BACKUP_DIR="off", **UNATTENDED)
        return sum("shutdown" in write.what for write in lab.writes)

    lab.fault("task-fails", kind="resize")

    assert [count_shutdowns_after(hours) for hours in (0, 2, 22)] == [1, 1, 2]
    assert (systems(lab), ready_members(lab)) == (old_home, ALL_MEMBERS)


def test_vm_whose_os_disk_cannot_be_scanned_is_not_renewed_on_schedule(
    lab: Lab, homelab: Homelab, old_home: dict[str, str]
) -> None:
    lab.fault("sudo-password", machine="k3s-vm-pve3")

    run = homelab("--cron", **UNATTENDED, **ONLY_PVE3)

    assert (run.exit_code, systems(lab)) == (0, old_home), run.text


def test_unavailable_image_server_does_not_fail_a_nightly_run(
    lab: Lab, homelab: Homelab, old_home: dict[str, str]
) -> None:
    lab.fault("sums-broken", how="missing")

    run = homelab("--cron", **UNATTENDED)

    assert (run.exit_code, run.out, systems(lab)) == (0, "", old_home), run.text


def test_undo_keeps_the_age_of_each_os_and_renew_does_not_retry_the_image_that_was_undone(
    lab: Lab, homelab: Homelab, old_home: dict[str, str]
) -> None:
    def image_of_pve3() -> str:
        return str(json.loads(homelab("status", "--json").out)["nodes"][2]["image_published_at"])

    old = image_of_pve3()
    homelab("renew", "pve3")
    new = image_of_pve3()

    homelab("undo", "pve3", "--yes")
    assert (image_of_pve3(), systems(lab)["pve3"]) == (old, old_home["pve3"])

    assert homelab("renew", NODE_ENABLED_2="0").exit_code == 0
    assert systems(lab)["pve3"] == old_home["pve3"]
    assert systems(lab)["pve1"] != old_home["pve1"]

    homelab("undo", "pve3", "--yes")

    assert image_of_pve3() == new != old
    assert "k3s-vm-pve3: skip (it already has the newest image)" in homelab("plan", "renew").out


def test_os_that_never_ran_is_not_a_rollback_target(lab: Lab, homelab: Homelab, old_home: dict[str, str]) -> None:
    with killed("PUT", r"/nodes/pve3/qemu/102/resize"):
        homelab("renew", "pve3")

    back, again = homelab("undo", "pve3", "--yes"), homelab("undo", "pve3", "--yes")

    assert (back.exit_code, again.exit_code) == (0, 3), back.text + again.text
    assert "it has no previous OS disk" in again.err
    assert (systems(lab), ready_members(lab)) == (old_home, ALL_MEMBERS)


def test_server_that_etcd_needs_now_is_not_restarted(lab: Lab, homelab: Homelab, old_home: dict[str, str]) -> None:
    power_off(lab, "pve2")
    until_not_ready(lab, "k3s-vm-pve2")

    run = homelab("--node", "pve1", "--replace", "pve1")

    assert (run.exit_code, "these servers are already down: k3s-vm-pve2" in run.err) == (3, True), run.text
    assert systems(lab) == old_home


def test_customized_vm_only_gets_updates_unless_it_is_named(
    lab: Lab, homelab: Homelab, old_home: dict[str, str]
) -> None:
    lab.shell("k3s-vm-pve3", "apt-get -y install jq")
    lab.shell("k3s-vm-pve1", "mkdir -p /srv/photos; echo 1 > /srv/photos/1.jpg")

    run = homelab("renew", NODE_ENABLED_2="0")

    assert run.exit_code == 0, run.text
    assert "k3s-vm-pve3: update packages (a rebuild would not keep package jq" in run.out
    assert "k3s-vm-pve1: update packages (a rebuild would not keep file /srv/photos" in run.out
    assert (systems(lab), ready_members(lab)) == (old_home, ALL_MEMBERS)
    assert homelab("renew", "pve3").exit_code == 0
    assert systems(lab)["pve3"] != old_home["pve3"]


def test_vm_with_one_disk_never_joins_as_a_new_node_unless_named(lab: Lab, homelab: Homelab) -> None:
    """With this hardware, a stopped VM joins as a new node if its data cannot be preserved."""
    lab.reset("healthy", disks=1)
    change(lab, 102, machine="q35")
    before(lab, ".*poddisruptionbudgets.*", lambda: cannot_move_data(lab))  # once it is planned, and has its turn
    lab.fault("image-renewed", days=30)
    old, members = systems(lab), membership(lab)

    run = homelab("renew", **ONLY_PVE3)

    assert (run.exit_code, "its k3s data cannot be preserved" in run.err) == (3, True), run.text
    assert (systems(lab), membership(lab)) == (old, members)


def degrade_a_volume(lab: Lab) -> None:
    volume = {"apiVersion": "longhorn.io/v1beta2", "kind": "Volume", "spec": {"numberOfReplicas": 2}}
    volume["metadata"] = {"name": "pvc-1", "namespace": "longhorn-system"}
    volume["status"] = {"state": "attached", "robustness": "degraded"}
    replica = {"apiVersion": "longhorn.io/v1beta2", "kind": "Replica", "spec": {"volumeName": "pvc-1"}}
    replica["metadata"] = {"name": "pvc-1-r-1", "namespace": "longhorn-system"}
    replica["spec"] |= {"nodeID": "k3s-vm-pve1", "healthyAt": "", "failedAt": ""}
    create(lab, volume)
    create(lab, replica)


def test_second_rebuild_waits_only_for_a_cluster_that_was_healthy(lab: Lab, homelab: Homelab) -> None:
    lab.reset("healthy")
    old, both = systems(lab), ("--replace", "pve2", "--replace", "pve3")
    before(lab, "POST /nodes/pve2/qemu/[0-9]+/status/shutdown.*", lambda: degrade_a_volume(lab))

    run = homelab(*both)

    assert (run.exit_code, renewed(run.err), systems(lab)["pve3"]) == (3, ["k3s-vm-pve2"], old["pve3"]), run.text
    assert "not healthy after the rebuild of k3s-vm-pve2: Longhorn is rebuilding 1 volume (pvc-1)" in run.err
    assert renewed(homelab(*both).err) == ["k3s-vm-pve2", "k3s-vm-pve3"]


def test_next_vm_waits_until_the_cluster_is_healthy(lab: Lab, homelab: Homelab, old_home: dict[str, str]) -> None:
    degrade_a_volume(lab)
    locks: list[str] = []
    before(lab, "POST /pools.*", lambda: locks.append("taken"))

    plan, by_hand, at_night = homelab("plan", "renew"), homelab("renew"), homelab("--cron", **UNATTENDED)

    assert (plan.exit_code, by_hand.exit_code, at_night.exit_code) == (3, 3, 0), by_hand.text
    assert "k3s-vm-pve3 cannot be renewed now: Longhorn is rebuilding 1 volume (pvc-1)" in plan.err
    for run in (by_hand, at_night):
        assert "k3s-vm-pve3 was not renewed yet: Longhorn is rebuilding 1 volume (pvc-1)" in run.out
    assert systems(lab) == old_home
    assert not locks, "another machine must be able to repair the cluster during the wait"


def test_scheduled_renewal_that_leaves_its_vm_off_says_so(lab: Lab, homelab: Homelab) -> None:
    lab.reset("self-founded", servers=1)
    lab.fault("image-renewed")
    lab.fault("bad-config", option="agent", vmid=101)

    run = homelab("--cron", RENEW_AFTER_DAYS="1", RENEW_WINDOW="00:00-24:00")

    assert lab.snapshot()["vms"][101]["status"] == "stopped", run.text
    assert "VM k3s-vm-pve2 (vmid=101) is off" in run.text
    assert "2 of 3 VMs running" in run.text
    assert "is healthy" not in run.text
