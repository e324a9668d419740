"""A host is given up only if nothing shows that it is alive, and only if that can be checked."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from homelab.errors import NodeFailed
from homelab.model import ProxmoxHost
from homelab.vm_manager.removal import lost_vms
from unit.builders import CONFIG


@pytest.mark.parametrize(
    ("connected", "is_online", "why"),
    [
        (["pve1", "pve3"], False, "pve3 may still be running: it responds"),
        (["pve1"], True, "the Proxmox cluster reports it as online"),
        (["pve1"], False, "cannot check that pve3 is off"),
    ],
)
def test_host_that_may_be_alive_is_not_given_up(monkeypatch, connected, is_online, why):
    monkeypatch.setattr(lost_vms, "connect_extra_hosts", lambda context, _hosts: context)
    pve = Mock(links=dict.fromkeys(connected))
    pve.members.return_value = [ProxmoxHost("pve3", "192.0.2.13", is_online, is_local=False)]
    pve.has_root.return_value = False

    with pytest.raises(NodeFailed, match=why):
        lost_vms.refuse_if_alive(SimpleNamespace(pve=pve, config=CONFIG, silent={"pve3"}), "pve3", [])
