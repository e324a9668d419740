"""The command line of `scripts/bench`, and its parts of a matrix. A case that no part tries would look like a pass."""

from collections import Counter

import pytest

from bench import command
from bench.recovery import PARTS, Job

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


def test_one_help_has_every_benchmark_and_its_options(capsys):
    assert command.main(["--help"]) == 0

    assert {*command.BY_OPTION, "--timeline", "--hours", "--crash-matrix"} <= set(capsys.readouterr().out.split())


@pytest.mark.parametrize(
    ("line", "benchmark", "values"),
    [
        ("", "speed", {}),
        ("--month", "month", {}),
        ("--week slow --every 1", "week", {"kind": "slow", "every": 1}),
        ("--seed 7 --lives 3", "recovery", {"seed": 7, "lives": 3}),
    ],
)
def test_arguments_reach_the_benchmark_that_they_select(mocker, line, benchmark, values):
    main = mocker.patch(f"bench.{benchmark}.main", autospec=True, return_value=1)

    assert command.main(line.split()) == 1
    assert values.items() <= vars(main.call_args.args[0]).items()


def test_options_that_select_no_work_are_a_usage_error(capsys):
    with pytest.raises(SystemExit, match="2"):
        command.main(["--seed", "7"])

    assert "specify --crash-matrix" in capsys.readouterr().err
