"""Which faults `scripts/bench --fault-matrix` tries. A fault that it wrongly leaves out would look like a pass."""

import re
from collections import Counter

import pytest

from crash.faults import Fault, RequestKind, Trial
from crash.processes import Endless
from crash_matrix import PARTS, Job, try_faults


def faults_at(*commands):
    kinds = [RequestKind("pve1", command=command) for command in commands]
    return [Fault(kind, "error", times) for kind in kinds for times in (1, 0)]


def results_of(faults, run_with, *, parts=range(PARTS), only=None):
    jobs = [Job("fault", "fresh", "ssh", part, only and re.compile(only)) for part in parts]
    return [result for job in jobs for result in try_faults(job, faults, run_with)]


def passes(_fault):
    return Trial([], matches=2)


def test_parts_together_try_every_fault_exactly_once():
    faults = faults_at(*(f"ls /{number}" for number in range(100)))

    results = results_of(faults, passes)

    assert Counter(result.name for result in results) == {f"fresh ssh {fault}": 1 for fault in faults}


def test_fault_stays_in_its_part_when_a_run_has_one_more_request():
    faults = faults_at(*(f"ls /{number}" for number in range(100)))

    usual = {result.name for result in results_of(faults, passes, parts=[0])}
    with_more = {result.name for result in results_of([*faults_at("journalctl"), *faults], passes, parts=[0])}

    assert usual
    assert usual == {name for name in with_more if "journalctl" not in name}


@pytest.mark.parametrize(("matches", "times_tried"), [(0, [1, 0]), (1, [1]), (2, [1, 0])])
def test_lasting_fault_is_skipped_only_if_its_request_came_exactly_once(matches, times_tried):
    tried = []

    def run_with(fault):
        tried.append(fault.times)
        return Trial([], matches)

    results = results_of(faults_at("qm list"), run_with)

    assert tried == times_tried
    assert [result.kind for result in results] == ["fault", "same" if matches == 1 else "fault"]


def test_lasting_fault_is_tried_if_only_it_is_selected():
    results = results_of(faults_at("qm list"), lambda _: Trial(["a VM was deleted"], matches=1), only="always")

    assert [(result.name, result.problems) for result in results] == [
        ("fresh ssh error always at pve1 qm list", ("a VM was deleted",))
    ]


def test_trial_that_never_ends_is_a_failure_and_the_lasting_fault_is_still_tried():
    def run_with(fault):
        if fault.times:
            raise Endless("the run did not end")
        return Trial([], matches=1)

    once, always = results_of(faults_at("qm list"), run_with)

    assert once.problems == ("Endless: the run did not end",)
    assert (always.kind, always.problems) == ("fault", ())
