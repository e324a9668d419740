"""What `init` names as the next steps after it has found new hosts."""

from unittest.mock import Mock

import pytest

from homelab.cli.commands.init import command
from homelab.cli.commands.init.add_nodes import Additions
from homelab.moves.crowded_servers import MoveAdvice


@pytest.mark.parametrize(("hosts", "checked"), [([], []), (["pve4"], [["pve4"]])])
def test_host_that_is_kept_for_a_move_does_not_hide_the_other_new_ones(monkeypatch, hosts, checked):
    app, check = Mock(), Mock()
    monkeypatch.setattr(command, "check_and_continue", check)
    monkeypatch.setattr(command.remote_schedule, "exchange_now", Mock())
    added = Additions([[Mock(value=host)] for host in hosts], move=MoveAdvice("k3s-vm-pve2", "pve3"))

    command.report_added_nodes(Mock(), added, app)

    assert [call.args[0].splitlines()[0] for call in app.report.say.mock_calls] == ["Next, move k3s-vm-pve2 to pve3:"]
    assert [call.args[-1] for call in check.mock_calls] == checked
