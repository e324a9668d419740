"""VMs that a user has stopped, either permanently or because they were stuck."""

import re

import pytest

from support.scenarios.world import nodes_with_running_vm, ready_members, uuids


def test_stuck_vm_is_rebuilt_while_another_is_parked_by_its_tag(lab, homelab, via):
    lab.reset("healthy")
    lab.shell("pve1", "qm set 100 --tags 'homelab;homelab-keep' && qm stop 100")
    lab.shell("pve3", "qm stop 102")
    before = uuids(lab)

    run = homelab("--via", via)

    assert run.exit_code == 0, run.text
    assert [vmid for vmid, uuid in uuids(lab).items() if uuid != before[vmid]] == [102]
    assert nodes_with_running_vm(lab) == ["pve2", "pve3"]
    assert "k3s-vm-pve3" in ready_members(lab)


def test_terminal_shows_the_loss_and_counts_down_before_a_vm_that_was_shut_down_is_rebuilt(lab, homelab):
    lab.reset("stopped", by="stop")
    before = uuids(lab)

    cancelled = homelab.at_terminal("no\n")

    assert (cancelled.exit_code, lab.writes) == (130, []), cancelled.text
    assert re.search(r"(?s)root@pam shut it down.*Not kept.* start k3s-vm-pve3.*Rebuilding in 10s", cancelled.err)

    unanswered = homelab.at_terminal("")

    assert unanswered.exit_code == 0, unanswered.text
    assert [vmid for vmid, uuid in uuids(lab).items() if uuid != before[vmid]] == [102]


def test_terminal_counts_down_for_a_paused_vm_too_and_names_a_start_that_works(lab, homelab):
    lab.reset("paused")
    before = uuids(lab)

    cancelled = homelab.at_terminal("no\n")

    assert (cancelled.exit_code, lab.writes) == (130, []), cancelled.text
    assert re.search(r"(?s)k3s-vm-pve3 is paused.* start k3s-vm-pve3.*Rebuilding in 10s", cancelled.err)

    started = homelab("start", "k3s-vm-pve3")

    assert (started.exit_code, uuids(lab)) == (0, before), started.text
    assert "k3s-vm-pve3" in ready_members(lab)


@pytest.mark.core
def test_under_cron_a_vm_that_a_user_switched_off_stays_off_when_another_one_crashes(lab, homelab):
    lab.reset("stopped")
    lab.shell("pve2", "qm stop 101")
    before = uuids(lab)

    run = homelab("--cron")

    assert run.exit_code == 0, run.text
    assert uuids(lab) == before
    assert nodes_with_running_vm(lab) == ["pve1", "pve3"]


@pytest.mark.parametrize("words", [["--dry-run"], []], ids=["dry-run", "run"])
def test_plan_shows_who_stopped_a_vm_and_how_to_prevent_its_rebuild(lab, homelab, via, words):
    lab.reset("stopped", by="stop")
    before = uuids(lab)

    run = homelab("--via", via, *words)

    assert run.exit_code == 0, run.text
    plan = run.out if words else run.err.partition("switching VM")[0]
    who = r"rebuild[: ] VM is stopped; stopped by root@pam at 20\d\d-\d\d-\d\dT\d\d:\d\d:\d\dZ"
    assert re.search(who, plan), run.text
    command = re.search(r"To keep k3s-vm-pve3 off instead, run:\n.* (stop \S+)\n", plan)
    assert command, run.text
    assert (uuids(lab) == before) == bool(words)
    if words:
        assert homelab(*command[1].split(), "--via", via).exit_code == 0
        homelab("--via", via)
        assert uuids(lab) == before
        assert nodes_with_running_vm(lab) == ["pve1", "pve2"]


@pytest.mark.parametrize(
    ("disks", "fault", "options"),
    [
        (2, "image-broken", {"how": "missing"}),
        (1, "on", {"do": "error", "command": "k3s kubectl delete node", "node": "k3s-server", "text": "no answer"}),
    ],
    ids=["no-image", "stays-member"],
)
def test_parked_vm_is_not_started_if_its_forced_rebuild_fails(lab, homelab, disks, fault, options):
    lab.reset("healthy", datastore="sqlite", disks=disks)
    lab.shell("pve3", "qm stop 102 && qm set 102 --tags 'homelab;homelab-keep'")
    before = uuids(lab)
    lab.fault(fault, **options)

    run = homelab("--force-replace", "pve3")

    assert run.exit_code == 3, run.text
    assert uuids(lab) == before
    assert nodes_with_running_vm(lab) == ["pve1", "pve2"]


def test_vm_stopped_after_its_host_booted_does_not_count_as_a_power_cut(lab, homelab, shared_clock):
    lab.reset("healthy")
    lab.fault("node-down", node="pve3")
    lab.clear_faults()
    shared_clock.advance(3600)
    lab.shell("pve3", "qm shutdown 102")
    shared_clock.advance(120)

    plan = homelab("--dry-run")

    assert "rebuild  VM is stopped; stopped by root@pam at " in plan.out, plan.text


def test_plan_right_after_a_vm_stops_matches_the_run(lab, homelab):
    """Its Node stays Ready for up to a minute."""
    lab.reset("healthy")
    lab.shell("pve3", "qm stop 102")

    planned = homelab("plan")

    assert planned.exit_code == 0, planned.text
    assert "k3s-vm-pve3  rebuild  VM is stopped; stopped by root@pam at" in planned.out
