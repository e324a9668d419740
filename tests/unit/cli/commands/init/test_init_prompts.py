"""Questions of `init` that get no usable answer."""

from unittest.mock import Mock

import pytest

from homelab.cli.commands.init.prompts import Declined, Prompts
from homelab.config.parsers import port
from homelab.errors import CannotBegin


def test_invalid_default_ends_a_run_with_yes_instead_of_asking_forever():
    questions = Mock()

    with pytest.raises(CannotBegin, match=r'cannot use the default \(empty\) for "Port"') as refused:
        Prompts(questions, uses_defaults=True).ask("Port", "", port)

    assert "without --yes" in refused.value.cure
    assert not questions.answer.called


def test_no_declines_a_write():
    with pytest.raises(Declined, match="Nothing was written"):
        Prompts(Mock(**{"answer.return_value": "no"}), uses_defaults=False).confirm("Add these lines?")
