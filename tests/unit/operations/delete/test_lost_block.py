"""What `delete-vm --host-is-gone` writes into `.env` if the owner disables the block and does not move it."""

from unittest.mock import Mock

import pytest

from homelab.health_checker.hosts import dead_hosts
from homelab.operations.delete.lost_block import offer_move
from homelab.recovery import replacement_blocks
from support.changes import replace
from support.terminal import terminal
from unit.builders import config, node_config
from unit.contexts import context

SERVER_EDIT = {"K3S_EXISTING_NODE_IP": "192.0.2.108"}


@pytest.mark.parametrize(
    ("is_enabled", "written"),
    [(True, {"NODE_ENABLED_1": "0", **SERVER_EDIT}), (False, {})],
    ids=["enabled", "disabled"],
)
def test_server_list_is_edited_together_with_the_key_that_disables_the_block(tmp_path, capsys, is_enabled, written):
    file = tmp_path / ".env"
    file.write_text("K3S_EXISTING_NODE_IP=192.0.2.108,192.0.2.107\n")
    lost = node_config(1)._replace(is_enabled=is_enabled)
    spare = node_config(2)

    with pytest.MonkeyPatch.context() as patch, terminal("n\ny\n", patch):
        patch.setattr(dead_hosts, "choose_spare_host", lambda _context: spare)
        patch.setattr(replacement_blocks, "plan_replacement", lambda *_: {"NODE_1": "pve2"})
        run = context(Mock(), config=replace(config(lost, spare), file=file))
        assert offer_move(run, lost, "pve1", SERVER_EDIT, assume_yes=False) == written

    assert ("192.0.2.107" in file.read_text()) is not is_enabled
    assert "NODE_ENABLED_1=1" in capsys.readouterr().out
