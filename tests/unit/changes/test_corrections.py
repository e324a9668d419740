"""What becomes of the changes of a VM whose first attempt has failed."""

from unittest.mock import Mock

from homelab.changes.corrections import include_corrections
from homelab.changes.vm_options import compare
from homelab.model import Action, K3sFacts, Plan, Verdict
from homelab.model.change import Approval
from homelab.model.settings import VmOption
from unit.builders import HOST, node_config, node_facts, node_plan, vm
from unit.contexts import context

UNFINISHED = vm({"tags": "homelab;homelab-unfinished"})


def plan_with(name, value):
    """Return the plan of the VM after this option was added to `.env`."""
    option = VmOption(name, value, "VM_OPTIONS")
    block = node_config(options=(option,), stated=((option.source, value),), applied=())
    facts = node_facts(Verdict.UNFINISHED, UNFINISHED, config=block)
    node = node_plan(Action.FINISH, facts, changes=tuple(compare(block, UNFINISHED.config)))
    pve = Mock(**{"current_and_pending_config.return_value": [UNFINISHED.config] * 2, "host.return_value": HOST})
    return include_corrections(context(pve), Plan((node,), K3sFacts(is_wanted=False))).nodes[0]


def test_option_that_needs_no_restart_waits_until_the_vm_is_finished():
    node = plan_with("tags", "gpu")

    (change,) = node.changes
    assert (node.action, change.approval) == (Action.FINISH, Approval.POSTPONED)
    assert change.cure.startswith("To apply this once the VM is finished")


def test_vm_is_left_as_it_is_if_it_could_not_start_with_the_option():
    node = plan_with("hugepages", "2")

    assert (node.action, node.changes) == (Action.NOTHING, ())
    assert "huge pages need NUMA" in str(node.problem)
