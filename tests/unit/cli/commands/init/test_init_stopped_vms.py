"""The question about stopped VMs takes only a yes or a no for an answer."""

from unittest.mock import Mock

import pytest

from homelab.cli.commands.init.prompts import Prompts
from homelab.cli.commands.init.stopped_vms import ask_whether_to_start, choose_settings, describe


@pytest.mark.parametrize(
    ("answers", "starts"),
    [([""], False), (["Y"], False), (["no"], True), (["start"], True), (["nope", "n"], True), (["never", ""], False)],
)
def test_unclear_answer_is_asked_for_again(answers, starts):
    typed = iter(answers)
    questions = Mock(**{"answer.side_effect": lambda _question, default, **_: next(typed) or default})

    assert ask_whether_to_start(Prompts(questions, uses_defaults=False), starts=False) is starts
    assert questions.answer.call_count == len(answers)


@pytest.mark.parametrize(
    ("starts", "environment", "written"),
    [
        (False, {}, {"STOPPED_VM": "rebuild", "HUNG_VM": "rebuild"}),
        (True, {}, {"STOPPED_VM": "start"}),
        (False, {"HUNG_VM": "report"}, {"STOPPED_VM": "rebuild"}),
        (False, {"STOPPED_VM": "keep"}, {}),
    ],
)
def test_stuck_vms_are_rebuilt_unless_the_owner_has_chosen_otherwise(monkeypatch, starts, environment, written):
    for key, value in environment.items():
        monkeypatch.setenv(key, value)

    settings = choose_settings(starts=starts)

    assert {setting.key: setting.value for setting in settings} == written
    assert ["stuck" in line for line in describe(settings)] == (["HUNG_VM" in written] if written else [])
