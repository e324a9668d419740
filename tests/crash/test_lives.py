"""A sample of the random lives. `scripts/bench --life SEED` replays one with homelab's output."""

from __future__ import annotations

from collections.abc import Iterator
from unittest.mock import Mock

import pytest

from crash.lives.life import play
from crash.lives.oracle import Failure, Said
from crash.lives.owner import follow_hints
from crash.lives.phone import Phone
from crash.lives.report import LifeOrder, try_life
from crash.lives.stage import Stage
from crash.lives.steps import Layout, Shape, Step, draw_outage
from support.scenarios.messages import Message


@pytest.fixture
def stage() -> Iterator[Stage]:
    with Stage() as started:
        yield started


def test_random_life_in_the_quick_starts_home_ends_with_a_healthy_and_quiet_cluster(stage: Stage) -> None:
    wrong = try_life(stage, LifeOrder(9012))

    assert not wrong, "\n".join((*wrong, *stage.transcript))


@pytest.mark.parametrize("seed", [5, 1], ids=["5-one-server", "1-three-servers"])
def test_owner_hears_of_an_outage_and_its_end_although_a_server_keeps_hanging(stage: Stage, seed: int) -> None:
    failure = play(stage, *draw_outage(seed))

    transcript = "\n".join(stage.transcript)
    assert failure is None, transcript
    assert stage.events["judged outage"] > 0, transcript
    assert stage.events["judged recovery"] > 0, transcript
    assert "The cluster is down: needs attention" in transcript


def test_owner_hears_that_the_schedules_host_has_died_and_that_it_is_back(stage: Stage) -> None:
    steps = [Step("outage", 1), Step("wait", value=1860), Step("mend")]

    failure = play(stage, Shape(Layout.THREE_SERVERS, is_quick_start=True), steps)

    transcript = "\n".join(stage.transcript)
    assert failure is None, transcript
    assert stage.events["judged dead schedule"] == 1, transcript
    assert "Self-repair is back: update" in transcript


def test_accepted_loss_of_quorum_counts_as_damage(stage: Stage) -> None:
    steps = [Step("crash", 1), Step("command", 2, "stop {vm} --yes"), Step("heed")]

    failure = play(stage, Shape(Layout.THREE_SERVERS), steps)

    assert (failure.invariant, failure.played) == ("damage", 2)


def make_oracle(errors: list[str]) -> Mock:
    """Return a homelab whose `status` advises a restore, which fails with each of these errors and then works."""
    remaining = [f"error: {what}\n  homelab --env .env start vm{number}" for number, what in enumerate(errors)]
    status = Said(1, "Unfinished:\n  homelab --env .env restore", [])

    def run(line: str) -> Said:
        nonlocal status
        if line.startswith("restore") and remaining:
            return Said(1, remaining.pop(0), [])
        if line.startswith("restore"):
            status = Said(0, "Cluster  healthy", [])
        return status if line == "status" else Said(0, "", [])

    return Mock(homelab=run)


def test_owner_repeats_a_command_that_meets_another_obstacle_each_time() -> None:
    assert follow_hints(make_oracle(["vm0 is locked", "vm1 hangs"])) == 5


def test_command_that_twice_meets_the_same_obstacle_is_a_dead_end() -> None:
    with pytest.raises(Failure, match="dead end"):
        follow_hints(make_oracle(["vm0 hangs: for 5s", "vm0 hangs: for 9s"]))


def make_message(title: str, priority: str = "high", text: str = "") -> Message:
    return Mock(spec=Message, title=title, text=text, priority=priority)


@pytest.mark.parametrize(
    ("gap_s", "priority", "last_text", "is_flood"),
    [
        (1700, "high", "down for 9m", True),
        (1800, "high", "down for 9m", False),
        (60, "default", "down for 9m", False),
        (60, "high", "another cause", False),
    ],
)
def test_third_urgent_message_of_a_cause_within_an_hour_is_a_flood(gap_s, priority, last_text, is_flood) -> None:
    phone = Phone()
    texts = ("down for 5m", "down for 7m", last_text)

    causes = [phone.receive(make_message("vm1", priority, text), n * gap_s) for n, text in enumerate(texts)]

    assert list(map(bool, causes)) == [False, False, is_flood]


@pytest.mark.parametrize(
    ("title", "runs", "gap_s", "untold"),
    [
        ("healthy again", "xxxxx", 300, ["full"]),
        ("healthy again", "xxxx", 3600, []),
        ("healthy again", "xxxxx", 60, []),
        ("healthy again", "xxx-xxx", 300, []),
        ("needs attention", "xxxxx", 300, []),
    ],
)
def test_error_must_not_outlast_twenty_minutes_of_runs_under_an_all_clear(title, runs, gap_s, untold) -> None:
    phone = Phone(title)

    found = [phone.list_untold(["full"] * (run == "x"), n * gap_s) for n, run in enumerate(runs)]

    assert found == [[]] * (len(runs) - 1) + [untold]
