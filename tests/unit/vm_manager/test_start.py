"""The error for a VM that does not start, above all after its rebuild has failed too."""

from unittest.mock import Mock

import pytest

from homelab.errors import NodeFailed, Problem, TaskFailed, Unreachable
from homelab.model import Action, Guard
from homelab.model.facts import LostDisks, StartFailure
from homelab.vm_manager.start import VmStarter
from homelab.vm_manager.start_probe import CannotStartVms
from unit.builders import LONG_UP, node_plan, stopped, vm
from unit.contexts import context
from unit.vm_manager.one_vm import TITLE, OneVm

STOPPED = node_plan(Action.START, stopped())
NO_MEMORY = TaskFailed("start of VM 107", "out of memory", "Free some memory.")
NO_IMAGE = NodeFailed("cannot download the image", "no route", "Check the network.")


def failing_starter(error, history=LONG_UP):
    pve = OneVm(STOPPED.facts.found)
    pve.start_vm = Mock(side_effect=error)
    return VmStarter(context(pve), Mock(**{"power_history.side_effect": [history]}), Mock())


def fail_to_start_instead(start_error, rebuild_error, node=STOPPED):
    with pytest.raises(NodeFailed) as failure:
        failing_starter(start_error).start_instead(node._replace(problem=rebuild_error.problem), rebuild_error)
    return failure.value


def test_host_that_starts_no_vm_is_the_only_cause_reported():
    broken_host = CannotStartVms("pve1 cannot start VMs", "KVM is not available", "Enable it.")

    assert fail_to_start_instead(NO_MEMORY, broken_host).problem == broken_host.problem


def test_rebuild_and_start_that_fail_for_different_reasons_report_both():
    error = fail_to_start_instead(NO_MEMORY, NO_IMAGE)

    assert error.what == NO_IMAGE.what
    assert error.why == f"no route; starting the VM also failed: cannot start {TITLE}: out of memory"
    assert error.cure == "Check the network.\nFree some memory."


def test_rebuild_and_start_that_fail_for_one_reason_report_it_once():
    outage = Unreachable("cannot reach pve1", "no route", "Check the network.")

    error = fail_to_start_instead(Unreachable(*outage.problem), outage)

    assert error.problem == ("cannot reach pve1", "no route; starting the VM also failed", "Check the network.")


@pytest.mark.parametrize(
    ("is_storage_active", "has_failed", "values", "is_tried"),
    [
        pytest.param(True, True, {}, False, id="the disks are still missing"),
        pytest.param(True, False, {}, True, id="first start"),
        pytest.param(False, True, {}, True, id="a start may activate the storage"),
        pytest.param(True, True, {"hookscript": "local:snippets/mount"}, True, id="a hookscript may mount it"),
    ],
)
def test_start_that_would_wait_for_missing_disks_is_not_repeated(is_storage_active, has_failed, values, is_tried):
    lost = LostDisks(Problem("it lacks its disks", "", "Mount them."), is_storage_active=is_storage_active)
    power = LONG_UP._replace(start_failure=StartFailure("timeout", is_outside_vm=True) if has_failed else None)
    facts = STOPPED.facts._replace(lost_disks=lost, power=power, vm=vm(values, status="stopped"))
    starter = failing_starter(TaskFailed("start", "timeout"))

    with pytest.raises(NodeFailed) as failure:
        starter.start(STOPPED._replace(facts=facts))

    why = "it lacks its disks; timeout" if is_storage_active else "it lacks its disks"
    assert (failure.value.why, failure.value.cure) == (why, "Mount them.")
    assert starter.pve.start_vm.called is is_tried


def test_missing_disk_is_named_even_if_the_start_fails_like_the_rebuild():
    missing = Guard("its disk is missing from its storage", "Mount the storage.", is_missing_disk=True)
    node = node_plan(Action.START, stopped(guards=(missing,)))

    error = fail_to_start_instead(TaskFailed("start", "timeout"), TaskFailed("import", "timeout"), node)

    assert error.why.endswith("timeout; its disk is missing from its storage")
    assert error.cure == "Mount the storage."


def test_failed_start_promises_no_rebuild_if_the_history_of_the_vm_is_unreadable():
    with pytest.raises(NodeFailed, match="out of memory") as failure:
        failing_starter(NO_MEMORY, Unreachable("pve1", "no route")).start(STOPPED)

    assert "To rebuild the VM instead, run:" in failure.value.cure
    assert "will rebuild" not in failure.value.cure
