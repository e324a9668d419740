"""`init` keeps a new host empty only if a move to it helps."""

from contextlib import nullcontext
from unittest.mock import Mock

from homelab.cli.commands.init import spreading
from homelab.model import Facts
from unit.builders import CONFIG, k3s_cluster
from unit.contexts import context


def test_no_move_is_proposed_or_mentioned_if_no_servers_share_a_host(monkeypatch):
    opened = context(Mock())
    monkeypatch.setattr(spreading.lifecycle, "opened", lambda *_, **__: nullcontext(opened))
    monkeypatch.setattr(spreading.selection, "observe", lambda *_: Facts((), k3s_cluster()))
    prompts = Mock(spec=spreading.Prompts)

    assert spreading.propose_move(CONFIG, None, ["pve4"], prompts, opened.clock) is None
    assert prompts.mock_calls == []
