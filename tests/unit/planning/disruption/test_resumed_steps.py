"""Which disks the rest of an unfinished rebuild opens, so that the checkpoint can look for their other users."""

import pytest

from homelab.model import Action, Rebuild, Verdict
from homelab.model.settings import VmOption
from homelab.planning.disruption.disruptions import describe_action
from unit import builders

OLD, DECLARED = "tank:vm-107-disk-0", "tank:vm-900-disk-0"


@pytest.mark.parametrize(
    ("action", "status", "opened"),
    [
        (Action.FINISH, "running", set()),
        (Action.FINISH, "stopped", {DECLARED}),
        (Action.REPLACE, "running", {OLD}),
        (Action.REPLACE, "stopped", {OLD, DECLARED}),
        (Action.UNDO, "running", {OLD}),
        (Action.START, "stopped", set()),
    ],
)
def test_resumed_step_names_the_disks_that_the_vm_has_yet_to_get(action, status, opened):
    rebuild = Rebuild(
        builders.NOW, "scsi0", OLD, was_running=True, installs_new_os=True, copies_data=action is Action.REPLACE
    )
    vm = builders.vm({"scsi0": "tank:vm-107-disk-2"}, status=status, qmpstatus=status)
    facts = builders.node_facts(Verdict.UNFINISHED, vm, past=builders.past(unfinished_rebuild=rebuild))
    facts = facts._replace(config=builders.node_config(options=(VmOption("scsi1", DECLARED, "VM_OPTIONS"),)))

    step = describe_action(builders.node_plan(action, facts), builders.NO_REQUEST)

    assert {value.partition(",")[0] for value in (step.values.values() if step else ())} == opened
