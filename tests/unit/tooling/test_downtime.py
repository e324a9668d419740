"""The arithmetic with which scripts/real-k3s measures an app's downtime. In the patterns, x is a failed request."""

from __future__ import annotations

import pytest

from real_k3s.downtime import Outage, describe, find_outages, has_worked_for


def answers(pattern: str) -> list[bool]:
    return [mark != "x" for mark in pattern]


@pytest.mark.parametrize(
    ("pattern", "outages"),
    [
        ("", []),
        ("....", []),
        ("..xxxx..", [Outage(1, 3, 2)]),
        ("x.x.x.x", [Outage(0, 3.5, 2)]),
        ("x" + "." * 19 + "x", [Outage(0, 10.5, 1)]),
        ("x" + "." * 20 + "x", [Outage(0, 0.5, 0.5), Outage(10.5, 11, 0.5)]),
    ],
)
def test_failures_within_ten_seconds_form_one_outage(pattern, outages):
    assert find_outages(answers(pattern)) == outages


@pytest.mark.parametrize(("pattern", "expected"), [("", False), ("...", False), (".x...", False), ("x....", True)])
def test_recovery_needs_answers_for_the_whole_duration(pattern, expected):
    assert has_worked_for(answers(pattern), 2) is expected


def test_description_has_the_total_and_each_outage():
    text = describe(answers("xx.x" + "." * 24 + "xx"))

    assert text == "2.5 s of failed requests in 15 s; 1.5 s between 0 and 2 s; 1 s between 14 and 15 s"
