"""How `scripts/bench` splits a matrix into parts. A case that no part tries would look like a pass."""

from collections import Counter

from crash_matrix import PARTS, Job

CASES = [f"error once at pve1 ls /{number}" for number in range(100)]


def test_parts_together_have_every_case_exactly_once():
    shares = [Job("fault", part=part).share_of(CASES) for part in range(PARTS)]

    assert Counter(case for share in shares for case in share) == Counter(CASES)


def test_case_stays_in_its_part_when_a_run_has_one_more_request():
    job = Job("fault")
    extra = "error once at pve1 journalctl"

    usual = set(job.share_of(CASES))

    assert usual
    assert set(job.share_of([extra, *CASES])) - {extra} == usual
