"""Parsing K3S_TAINTS_n, and comparing it with a node's taints."""

import pytest

from homelab.changes.taints import compare
from homelab.config import parsers
from homelab.model.change import Approval
from unit.builders import node_config


@pytest.mark.parametrize(
    ("text", "current", "is_any_node_free", "expected"),
    [
        ("a=:NoSchedule, b=1:NoExecute", ["a:NoSchedule", "b=1:NoExecute", "c:NoSchedule"], True, []),
        ("a=2:NoSchedule", ["a=1:NoSchedule"], True, [("a=1:NoSchedule", Approval.ATTENDED)]),
        ("a=1:NoExecute", ["a=1:NoSchedule"], True, [("", Approval.QUESTION)]),
        ("a:NoSchedule a:PreferNoSchedule", [], False, [("", Approval.QUESTION), ("", Approval.ATTENDED)]),
    ],
)
def test_missing_taints_are_changes_and_disruptive_ones_need_a_question(text, current, is_any_node_free, expected):
    node = node_config()._replace(taints=parsers.taints(text))

    changes = compare(node, current, is_any_node_free=is_any_node_free)

    assert [(change.old, change.approval) for change in changes] == expected


@pytest.mark.parametrize(
    ("text", "why"),
    [
        ("gpu=true", "key=value:effect"),
        ("gpu=true:noschedule", "key=value:effect"),
        ("--all a:NoSchedule", "key=value:effect"),
        ("a:NoSchedule-", "does not remove"),
        ("a=1:NoSchedule,a=2:NoSchedule", "same key and effect"),
        ("node.cilium.io/agent-not-ready:NoExecute", "would remove again"),
        (",", "between 1 and 100"),
        pytest.param("a:NoSchedule," * 101, "between 1 and 100", id="too many"),
    ],
)
def test_invalid_taints_are_unusable(text, why):
    with pytest.raises(parsers.UnusableValue, match=why):
        parsers.taints(text)
