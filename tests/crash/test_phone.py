"""The rules of the random lives about the urgent messages of a whole day, and about outages."""

from unittest.mock import Mock

import pytest

from crash.lives.phone import Phone
from support.scenarios.messages import Message


@pytest.mark.parametrize(("gap_hours", "is_flood"), [(2, True), (4, False)])
def test_seventh_urgent_message_of_a_cause_within_a_day_is_a_flood(gap_hours, is_flood):
    phone = Phone()
    message = Mock(spec=Message, title="vm1", priority="high", text="down")

    causes = [phone.receive(message, 3600 * gap_hours * number) for number in range(7)]

    assert list(map(bool, causes)) == [False] * 6 + [is_flood]


DOWN = "The cluster is down: needs attention"
HANGS = "vm1 keeps hanging: needs attention"
BACK = 'Resolved "The cluster is down": update'


@pytest.mark.parametrize(
    ("titles", "is_down", "minutes", "is_broken"),
    [
        ([], True, 10, False),
        ([], True, 15, True),
        ([HANGS], True, 15, True),
        ([DOWN, BACK], True, 15, True),
        ([HANGS, DOWN], True, 60, False),
        ([DOWN], False, 70, False),
        ([DOWN, HANGS], False, 75, True),
        ([HANGS, DOWN, BACK], False, 75, False),
    ],
)
def test_outage_and_its_end_have_to_be_told(titles, is_down, minutes, is_broken):
    phone = Phone()
    for title in titles:
        phone.receive(Mock(spec=Message, title=title, priority="default", text=""), 0)

    for minute in range(0, minutes + 1, 5):
        verdict = phone.judge_outage(is_down=is_down, is_whole=not is_down, now=60 * minute)

    assert bool(verdict) is is_broken
