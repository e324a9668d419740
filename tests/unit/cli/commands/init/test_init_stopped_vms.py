"""The question about stopped VMs takes only a yes or a no for an answer."""

from unittest.mock import Mock

import pytest

from homelab.cli.commands.init.prompts import Prompts
from homelab.cli.commands.init.stopped_vms import ask_whether_to_start


@pytest.mark.parametrize(
    ("answers", "starts"),
    [([""], False), (["Y"], False), (["no"], True), (["start"], True), (["nope", "n"], True), (["never", ""], False)],
)
def test_unclear_answer_is_asked_for_again(answers, starts):
    typed = iter(answers)
    questions = Mock(**{"answer.side_effect": lambda _question, default, **_: next(typed) or default})

    assert ask_whether_to_start(Prompts(questions, uses_defaults=False), starts=False) is starts
    assert questions.answer.call_count == len(answers)
