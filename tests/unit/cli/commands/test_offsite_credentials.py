"""Which login goes to which server."""

from unittest import mock

import pytest

from homelab.cli.commands.offsite import credentials
from homelab.context.prompts import Prompter
from homelab.errors import CannotBegin
from homelab.model.settings import OffsiteConfig, Secret

OLD, NEW = "s3:https://old.example.org/bucket", "rest:https://new.example.org/home"


def make_prompter(typed):
    prompter = mock.Mock(spec=Prompter, can_confirm=typed is not None)
    prompter.passphrase.return_value = typed
    return prompter


@pytest.mark.parametrize(
    ("known_address", "typed", "expected"),
    [(NEW, "a:b", "old:login"), (None, None, "old:login"), (OLD, None, None), (OLD, "", None), (OLD, "a:b", "a:b")],
)
def test_login_of_another_address_is_never_used(monkeypatch, known_address, typed, expected):
    monkeypatch.delenv("OFFSITE_LOGIN", raising=False)

    login = credentials.read_login(NEW, OffsiteConfig(known_address, login=Secret("old:login")), make_prompter(typed))

    assert (login and login.reveal()) == expected


def test_address_with_a_login_is_refused_without_being_shown():
    with pytest.raises(CannotBegin) as refused:
        credentials.read_address("rest:https://me:hunter2@example.org")

    assert "hunter2" not in f"{refused.value} {refused.value.cure}"


def test_empty_passphrase_is_refused():
    with pytest.raises(CannotBegin, match="no passphrase"):
        credentials.ask_passphrase(make_prompter(" "))


def test_new_passphrases_differ_and_have_twenty_letters():
    first, second = (credentials.make_passphrase().reveal() for _ in range(2))

    assert first != second
    assert [len(group) for group in first.split("-")] == [4] * 5
