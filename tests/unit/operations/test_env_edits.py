"""If `.env` cannot be changed, the user gets the lines to set."""

from unittest.mock import Mock

import pytest

from homelab.errors import NodeFailed
from homelab.operations import env_edits
from support.changes import replace
from support.terminal import terminal
from unit.builders import CONFIG
from unit.contexts import context

EDITS = {"NODE_ENABLED_2": "0"}


def test_file_is_left_alone_if_the_environment_overrides_the_key(tmp_path, monkeypatch):
    file = tmp_path / ".env"
    file.write_text("NODE_ENABLED_2=1\n")
    monkeypatch.setenv("NODE_ENABLED_2", "1")

    with pytest.raises(NodeFailed, match="they come from environment variables") as refused:
        env_edits.write(context(Mock(), config=replace(CONFIG, file=file)), EDITS)

    assert "NODE_ENABLED_2=0" in refused.value.cure
    assert file.read_text() == "NODE_ENABLED_2=1\n"


def test_accepted_offer_only_warns_if_the_file_is_gone(tmp_path):
    with pytest.MonkeyPatch.context() as patch, terminal("y\n", patch) as screen:
        run = context(Mock(), config=replace(CONFIG, file=tmp_path / ".env"))
        is_set = env_edits.offer(run, EDITS, "Disable the VM?")

    assert not is_set
    assert "cannot write" in screen.text
    assert "NODE_ENABLED_2=0" in screen.text
    assert not run.report.has_errors
