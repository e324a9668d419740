"""The limit of the random lives on the urgent messages of a whole day."""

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
