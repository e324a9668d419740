"""Which VMs `start`, `stop` and `restart` leave alone, and what they report."""

from unittest.mock import Mock

import pytest

from homelab.changes.manager import ChangeManager
from homelab.errors import Blocked, CannotBegin, ExitCode, NodeFailed, Problem
from homelab.model import TAG_KEEP, Status, Verdict
from homelab.model.change import Change, Impact
from homelab.model.downtime import Downtime
from homelab.operations.power import restart, selection, start, stop
from homelab.planning.disruption.hazards import Evidence, Hazard
from homelab.state import vm_notes
from homelab.state.schedule import stops
from homelab.vm_manager.power import switch
from homelab.vm_manager.power.restarter import VmRestarter
from support.clock import START
from unit.builders import config, facts, node_config, node_facts, stopped
from unit.operations.worlds import NO_ANSWER, World, k3s_with_servers, numbered_vm, with_notes

NAME = "k3s-vm-pve1"
VMS = [numbered_vm(number) for number in (1, 2, 3)]
HEALTHY = [node_facts(Verdict.HEALTHY, vm, number=number) for number, vm in enumerate(VMS, 1)]
CONFIG = config(*map(node_config, (1, 2, 3)))
RESTARTING = Downtime(START - 60, old_settings={"memory": "4096"}, pending={"memory": "8192"})


@pytest.fixture
def world(request):
    return World(request, restart, start, stop)


@pytest.fixture
def shut_down(monkeypatch):
    shut_down = Mock(return_value=())
    monkeypatch.setattr(switch, "shut_down", shut_down)
    return shut_down


def list_outcomes(context):
    return [(outcome.status, outcome.what) for outcome in context.result.outcomes]


def test_unknown_name_is_refused_with_the_valid_names(world):
    with pytest.raises(CannotBegin, match="no VM or host is named k3s-vm-pev1") as raised:
        selection.select_vms(world.context(), facts(HEALTHY[0]), "stop", ["k3s-vm-pev1"])

    assert f"{NAME} (107)" in raised.value.why


def test_start_of_a_missing_vm_fails_and_says_how_to_create_it(world):
    world.set_observation(node_facts(Verdict.ABSENT))
    context = world.context()

    assert start.start_vms(context, [NAME]) == ExitCode.FAILED

    assert list_outcomes(context) == [(Status.FAILED, f"cannot start VM {NAME}")]
    assert f"run {NAME}" in context.result.outcomes[0].cure


def test_server_with_stale_etcd_data_is_not_started(world):
    with pytest.raises(NodeFailed, match="its etcd data is stale"):
        selection.require_startable(world.context(), world.k3s, stopped(has_stale_etcd_data=True), "start")


def test_vm_whose_k3s_node_stays_ready_while_it_is_off_is_not_started(world):
    world.set_cluster(k3s_with_servers(*VMS))

    with pytest.raises(NodeFailed, match="a copy of it is running elsewhere"):
        selection.require_startable(world.context(), world.k3s, stopped(), "start")


@pytest.mark.parametrize(
    ("members", "is_reported"),
    [(k3s_with_servers(*VMS).nodes, False), (NO_ANSWER, False), (k3s_with_servers(*VMS[1:]).nodes, True)],
    ids=["registered", "unknown", "missing"],
)
def test_started_vm_is_reported_only_if_it_is_known_to_have_no_k3s_node(world, members, is_reported):
    before = facts(*HEALTHY)._replace(k3s=k3s_with_servers(*VMS[1:]))
    world.k3s.servers.nodes.side_effect = [members]
    context = world.context()

    selection.report_missing_nodes(context, world.k3s, before, HEALTHY)

    assert list_outcomes(context) == ([(Status.SKIPPED, f"{NAME} is not in the cluster")] if is_reported else [])


def test_start_of_all_vms_skips_one_that_its_owner_keeps_off(world):
    world.set_observation(stopped(values={"tags": f"homelab;{TAG_KEEP}"}))
    context = world.context()

    assert start.start_vms(context, []) == ExitCode.OK

    assert list_outcomes(context) == [(Status.SKIPPED, f"{NAME} stays off")]


def test_start_shows_a_hazard_that_only_warns_and_goes_ahead(world):
    world.hazards[Hazard.DEAD_NAME_SERVER] = [Evidence("its name server does not answer")]
    world.set_observation(stopped())

    assert start.start_vms(world.context(is_dry_run=True), [NAME]) == ExitCode.OK

    output = world.read_output()
    assert f"warning: {NAME}: its name server does not answer." in output
    assert f"would start VM {NAME}" in output


def test_second_stop_changes_nothing(world, shut_down):
    world.set_observation(stopped(stopped_at=world.clock.now() - 60))
    context = world.context()

    assert stop.stop_vms(context, [NAME], assume_yes=False) == ExitCode.OK

    assert list_outcomes(context) == [(Status.OK, f"{NAME} is already off")]
    assert vm_notes.read(world.pve.vms[0].config).downtime is None
    shut_down.assert_not_called()


def test_stop_of_a_host_without_a_vm_succeeds(world):
    world.set_observation(HEALTHY[0])

    assert stop.stop_vms(world.context(), ["pve2"], assume_yes=False) == ExitCode.OK

    assert "Nothing to stop" in world.read_output()


def test_stop_says_so_if_it_cannot_check_the_volumes_of_longhorn(world):
    world.set_cluster(k3s_with_servers(*VMS))
    world.set_observation(*HEALTHY)
    world.k3s.servers.ask.side_effect = NO_ANSWER

    assert stop.stop_vms(world.context(CONFIG, is_dry_run=True), [NAME], assume_yes=False) == ExitCode.OK

    assert f"Longhorn's volumes could not be checked: {NO_ANSWER}" in world.read_output()


def test_stop_is_cancelled_if_another_server_crashes_during_the_drain(world, shut_down):
    world.set_cluster(k3s_with_servers(*VMS))
    world.set_observation(*HEALTHY)

    def crash_third_server(*_, **__):
        world.pve.vms[2] = numbered_vm(3, status="stopped", qmpstatus="stopped")

    world.k3s.changes.evict_pods.side_effect = crash_third_server

    with pytest.raises(NodeFailed, match="etcd would lose quorum") as raised:
        stop.stop_vms(world.context(CONFIG), [NAME], assume_yes=False)

    assert f"stop {NAME} --yes" in raised.value.cure
    shut_down.assert_not_called()
    record = vm_notes.read(world.pve.vms[0].config)
    assert (record.downtime, record.tags) == (None, {"homelab"})


def test_failed_shutdown_does_not_hold_up_the_other_vms_and_no_reboot_is_suggested(world, shut_down):
    def fail_on_pve1(_context, _k3s, node, *_, **__):
        if node.name == "pve1":
            raise NO_ANSWER

    shut_down.side_effect = fail_on_pve1
    world.set_observation(*HEALTHY[:2])
    context = world.context(CONFIG)

    assert stop.stop_vms(context, [], assume_yes=True) == ExitCode.FAILED

    assert set(list_outcomes(context)) == {(Status.FAILED, "no answer"), (Status.CHANGED, "k3s-vm-pve2 is off")}
    assert list(stops.read(world.state_dir, world.clock.now())) == ["k3s-vm-pve2"]
    assert "You can now reboot" not in world.read_output()


def test_stop_first_rolls_back_the_untried_settings_of_an_interrupted_restart(world):
    off = with_notes(stopped().vm, downtime=RESTARTING)
    world.set_observation(stopped(downtime=RESTARTING)._replace(vm=off))

    assert stop.stop_vms(world.context(), [NAME], assume_yes=True) == ExitCode.OK

    after = world.pve.vms[0].config
    assert after.values["memory"] == "4096"
    assert vm_notes.read(after).downtime.stays_off


def test_stop_that_cannot_roll_back_an_interrupted_restart_keeps_its_record_for_the_next_run(world, shut_down):
    unverified = RESTARTING._replace(needs_verification=True)
    world.set_observation(HEALTHY[0]._replace(vm=with_notes(VMS[0], downtime=unverified), downtime=unverified))
    world.hazards[Hazard.ETCD_QUORUM] = [Evidence("another server is down")]

    with pytest.raises(Blocked, match="another server is down"):
        stop.stop_vms(world.context(), [NAME], assume_yes=True)

    assert vm_notes.read(world.pve.vms[0].config).downtime == unverified
    shut_down.assert_not_called()


def test_healthy_vm_is_not_restarted_if_its_new_settings_are_refused(world):
    refusal = Problem("cannot resize k3s-vm-pve1", "pve1 has too little memory", "Lower VM_MEMORY_1.")
    change = Change("VM_MEMORY_1", "memory", "8 GiB", "64 GiB", Impact.VM_RESTART).refused(refusal)
    world.patch.setattr(ChangeManager, "check", lambda _, plan: plan.with_changes([(plan.nodes[0], change)]))
    world.patch.setattr(ChangeManager, "compare", lambda _, plan: plan)
    world.patch.setattr(VmRestarter, "restart", lambda *_: pytest.fail("the VM was restarted"))
    world.set_observation(HEALTHY[0])

    with pytest.raises(NodeFailed) as raised:
        restart.restart_vms(world.context(), [NAME], assume_yes=True)

    assert raised.value.problem == refusal
