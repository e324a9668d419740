"""What `restore ADDRESS HOST` makes of a state that it cannot open, or that has a node outside Proxmox."""

from unittest.mock import Mock

import pytest

from homelab.cli.commands.restore import saved_home
from homelab.errors import CannotBegin
from homelab.k3s_manager.backup.encryption import AGE_HEADERS
from homelab.model.offsite import Contents, Copy

NOW = 1_800_000_000


def test_encrypted_state_without_a_key_in_the_repository_is_no_copy(monkeypatch):
    monkeypatch.setattr(saved_home.copies, "select_states", lambda _: [Copy("id", "state.age", "writer", NOW)])
    repository = Mock(**{"read_contents.return_value": Contents(), "fetch.return_value": AGE_HEADERS[0]})

    with pytest.raises(CannotBegin, match="no whole copy"):
        saved_home.download(repository, NOW)


def test_volume_on_a_node_outside_proxmox_is_named_as_lost():
    member = Mock(vm=None, is_server=False)
    member.name = "pi"
    manifest = Mock(created_at=NOW, members=[member], volumes=[Mock(node="pi", title="default/music")])
    home = Mock(backup=Mock(manifest=manifest), contents=Contents(), are_settings_older=False)

    *_, sentence = saved_home.describe(home, Mock(), NOW)

    assert sentence == "pi has no off-site copy, so the data of default/music does not come back."
