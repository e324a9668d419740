"""What several machines have in common is said once."""

import pytest

from homelab.errors import Problem
from homelab.model import Action, Outcome, Verdict
from homelab.model.repetitions import describe_once, merge_cures
from homelab.report.text import list_problems
from unit import builders

CURES = {
    "commands-share-their-sentence": (["Start:\n  a", "Start:\n  b"], "Start:\n  a\n  b"),
    "shared-command-is-given-once": (["Do:\n  x\n  a", "Do:\n  x\n  b"], "Do:\n  x\n  a\n  b"),
    "steps-keep-their-order": (["Set A.\nRun again.", "Set B.\nRun again."], "Set A.\nSet B.\nRun again."),
    "longer-cure-keeps-its-end": (["Wait.", "Wait.\nLook."], "Wait.\nLook."),
    "single-cure-may-repeat-a-sentence": (["Run:\n  a\nWait.\nRun:\n  b"], "Run:\n  a\nWait.\nRun:\n  b"),
}


@pytest.mark.parametrize(("cures", "merged"), CURES.values(), ids=CURES)
def test_cures_are_merged_step_by_step(cures, merged):
    assert merge_cures(cures) == merged


def test_only_problems_that_differ_in_nothing_but_names_are_merged():
    problems = [
        (["one", "10.0.0.1"], Problem("k3s on 10.0.0.1 failed", "refused", "Start:\n  start one")),
        (["two", "10.0.0.2"], Problem("k3s on 10.0.0.2 failed", "no quorum", "Wait.")),
        (["six", "10.0.0.6"], Problem("k3s on 10.0.0.6 failed", "refused", "Start:\n  start six")),
    ]

    assert describe_once(problems) == (
        "k3s on 10.0.0.1 failed: refused (the same for six); k3s on 10.0.0.2 failed: no quorum",
        "Start:\n  start one\n  start six\nWait.",
    )


FAILURES = {
    "same-reason": ("nas is offline", "pve1, pve2: cannot start VM: nas is offline"),
    "reason-names-one-of-them": ("k3s-vm-pve1 is down", "pve1, pve2: cannot start VM: k3s-vm-pve1 is down"),
    "reason-names-each-host": ("{} is offline", "cannot start VM k3s-vm-pve1: pve1 is offline (the same for pve2)"),
}


@pytest.mark.parametrize(("why", "text"), FAILURES.values(), ids=FAILURES)
def test_run_prints_one_error_with_the_commands_for_all_vms(why, text):
    plans = [builders.node_plan(Action.START, builders.node_facts(Verdict.STOPPED, number=n)) for n in (1, 2)]
    failures = [
        Outcome.failed(host, Problem(f"cannot start VM k3s-vm-{host}", why.format(host), f"Run:\n  fix {host}"))
        for host in ("pve1", "pve2")
    ]

    ((kind, problem),) = list_problems(failures, plans, names_node=True)

    assert (kind, str(problem), problem.cure) == ("error", text, "Run:\n  fix pve1\n  fix pve2")
