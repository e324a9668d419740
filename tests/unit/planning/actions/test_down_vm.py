"""The exceptions among the rules for a VM that is down. test_rules.py has the rules themselves."""

import pytest

from homelab.model import Action, Rule, StartFailure
from homelab.model.settings import StoppedVm
from support.changes import replace
from unit.builders import LONG_UP, NOW, node_config, past, stopped
from unit.planned import POWER_CUT
from unit.planning.situations import MANUAL, SCHEDULED, STOPPED_BY_USER, decide


@pytest.mark.parametrize(
    ("request_", "rule"),
    [
        pytest.param(SCHEDULED, Rule.START, id="the schedule believes the stop task"),
        pytest.param(MANUAL, Rule.POWER_CUT, id="a manual run allows for a power cut"),
    ],
)
def test_vm_that_was_stopped_since_the_boot_and_has_no_known_start(request_, rule):
    node = stopped(power=replace(STOPPED_BY_USER, last_vm_start_time=None))

    assert decide(node, request=request_, stopped_vm=StoppedVm.START).rule is rule


@pytest.mark.parametrize(
    ("stopped_vm", "action"),
    [
        pytest.param(StoppedVm.START, Action.START, id="STOPPED_VM=start overrides the user's stop"),
        pytest.param(StoppedVm.REPLACE, Action.KEEP, id="otherwise it waits"),
    ],
)
def test_vm_that_a_user_stopped_just_after_its_host_booted(stopped_vm, action):
    node = stopped(power=replace(STOPPED_BY_USER, host_uptime_s=60))

    assert decide(node, stopped_vm=stopped_vm).action is action


def test_start_after_a_power_cut_does_not_warn_of_the_daily_limit_for_rebuilds():
    power = replace(POWER_CUT, start_failure=StartFailure("kvm: no such device", is_outside_vm=False))

    decided = decide(stopped(power=power, past=past(replaced_at=NOW - 60)))

    assert (decided.action, decided.rule, decided.problem) == (Action.START, Rule.POWER_CUT, None)


def test_adopted_vm_is_started_instead_of_rebuilt():
    assert decide(stopped(config=node_config(is_adopted=True))).action is Action.START


def test_vm_is_started_and_the_clock_is_named_if_a_power_cut_cannot_be_ruled_out():
    decided = decide(stopped(power=replace(LONG_UP, clock_trouble="its clock is wrong")))

    assert decided.action is Action.START
    assert decided.reason == "VM is stopped; its clock is wrong, so there may have been a power cut"


def test_server_with_stale_etcd_data_is_not_started_after_a_power_cut():
    assert decide(stopped(power=POWER_CUT, has_stale_etcd_data=True)).action is Action.NOTHING
