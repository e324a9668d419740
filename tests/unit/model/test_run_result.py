"""A command with two passes, such as `create-cluster`, loses no problem of the first and lists none twice."""

import pytest

from homelab.model import Action, Outcome, OutcomeKind, Plan, RunResult, Status
from unit.builders import facts, node_plan, vm

LABEL = node_plan(Action.CREATE).label
FAILURE = Outcome(LABEL, Status.FAILED, "it broke", cure="Fix it.")
WARNING = Outcome(LABEL, Status.SKIPPED, "jq is missing", cure="Install it.", kind=OutcomeKind.MISSING_PACKAGES)


def after_first_pass(*outcomes, action=Action.CREATE, is_usable=True):
    node = node_plan(action)
    result = RunResult(Plan((node,), facts().k3s), usable_vms={node.config.number: vm()} if is_usable else {})
    result.add(outcomes)
    result.prepare_next_pass([node])
    return result


@pytest.mark.parametrize(
    ("outcome", "action", "is_usable", "is_kept"),
    [
        pytest.param(Outcome(LABEL, Status.CHANGED, "created"), Action.CREATE, True, True, id="change"),
        pytest.param(Outcome(LABEL, Status.OK, "running"), Action.KEEP, True, False, id="state"),
        pytest.param(WARNING, Action.CREATE, True, True, id="warning"),
        pytest.param(FAILURE._replace(node="other"), Action.CREATE, True, True, id="invalid block"),
        pytest.param(FAILURE, Action.CREATE, False, False, id="failed creation"),
        pytest.param(FAILURE, Action.REPLACE, False, False, id="failed rebuild of a VM that is down"),
        pytest.param(FAILURE, Action.REPLACE, True, True, id="rebuild that was rolled back"),
    ],
)
def test_outcome_is_kept_unless_the_next_pass_replaces_it(outcome, action, is_usable, is_kept):
    result = after_first_pass(outcome, action=action, is_usable=is_usable)

    assert result.outcomes == ((outcome,) if is_kept else ())


def test_problems_that_both_passes_find_are_listed_once():
    result = after_first_pass(WARNING, FAILURE, is_usable=False)

    result.add([WARNING, FAILURE])

    assert result.outcomes == (WARNING, FAILURE)


def test_withdrawn_warning_can_be_reported_again_and_others_stay():
    others = (WARNING._replace(node="other"), WARNING._replace(kind=OutcomeKind.OTHER))
    result = after_first_pass(WARNING, *others)

    result.withdraw(LABEL, OutcomeKind.MISSING_PACKAGES)
    assert result.outcomes == others

    result.add([WARNING])
    assert result.outcomes == (*others, WARNING)


def test_command_that_has_shown_no_plan_gets_none_from_a_later_look_at_the_changes():
    result = RunResult()

    result.update_changes(Plan((node_plan(Action.KEEP),), facts().k3s))

    assert result.plan is None
