"""A token with root's privileges is never left in Proxmox without a file that has it, or a warning."""

from unittest.mock import Mock

import pytest

from homelab.cli.commands.init.api_token import DeletedToken, create_and_save, recreate
from homelab.cli.commands.init.prompts import Prompts
from homelab.errors import Failed, HomelabError, Misunderstood, Refused
from homelab.model.settings import ApiToken, Secret
from homelab.runtime.clock import Interruption
from support.fake_shell import FakeShell, done

CREATED = done('{"value": "canary"}')


def node(*results):
    answers = iter(results)
    return FakeShell(lambda *_: next(answers))


def token_actions(shell):
    return [line.split()[3] for line in shell.commands]


def test_existing_token_of_that_name_is_not_removed():
    shell = node(done(stderr="Token already exists.", exit_code=255))

    with pytest.raises(Refused):
        create_and_save(shell, "homelab", Mock(), Mock())

    assert token_actions(shell) == ["add"]


def test_refusal_is_quoted_with_the_way_to_use_another_token():
    shell = node(done(stderr="a token must expire", exit_code=255))

    with pytest.raises(Refused, match="a token must expire") as refused:
        create_and_save(shell, "homelab", Mock(), Mock())

    assert "API_TOKEN='root@pam!homelab=SECRET'" in refused.value.cure


@pytest.mark.parametrize("output", ["{}", "value: canary"])
def test_token_whose_secret_cannot_be_read_is_removed_and_not_quoted(output):
    shell = node(done(output), done())

    with pytest.raises(Misunderstood) as raised:
        create_and_save(shell, "homelab", Mock(), Mock())

    assert token_actions(shell) == ["add", "remove"]
    assert "canary" not in raised.value.problem.text


@pytest.mark.parametrize(("stderr", "warns"), [("no such token 'homelab'", False), ("cfs lock timeout", True)])
def test_failed_removal_warns_unless_the_token_does_not_exist(stderr, warns):
    report = Mock()
    write = Mock(side_effect=Failed("disk full"))

    with pytest.raises(HomelabError, match="disk full"):
        create_and_save(node(CREATED, done(stderr=stderr, exit_code=255)), "homelab", write, report)

    assert report.warn.called == warns


def test_recreated_token_is_removed_if_the_env_file_cannot_be_written(tmp_path):
    shell = node(CREATED, done())
    lost = DeletedToken(ApiToken("root@pam", "homelab", Secret("old")), tmp_path / "gone/.env", shell)

    with pytest.raises(HomelabError, match="cannot be written"):
        recreate(lost, Prompts(Mock(), uses_defaults=True), "backup")

    assert token_actions(shell) == ["add", "remove"]


def test_second_ctrl_c_warns_that_the_token_may_remain(monkeypatch):
    monkeypatch.setattr(Interruption, "run_to_completion", Mock(side_effect=KeyboardInterrupt))
    report = Mock()

    with pytest.raises(KeyboardInterrupt):
        create_and_save(node(), "homelab", Mock(), report)

    warning = report.warn.call_args.args[0].text
    assert "the new API token may still exist" in warning
    assert "token remove root@pam homelab" in warning
