"""A host is given up only if nothing shows that it is alive, and only if that can be checked."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from homelab.errors import NodeFailed
from homelab.model import ProxmoxHost
from homelab.state import abandoned_vms
from homelab.vm_manager.removal import lost_vms
from unit.builders import CONFIG, UUID, vm
from unit.vm_manager.one_vm import writing_context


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


def test_giving_up_a_vm_ends_only_the_interrupted_writes_to_it_and_its_host(tmp_path):
    run = writing_context(None, tmp_path)
    for node, vmid in [("pve1", 107), ("pve1", 0), ("pve1", 108), ("pve2", 0)]:
        run.journal.begin("POST /somewhere", node, vmid)

    lost_vms.abandon(run, vm(), may_have_data=True)

    assert [(write.node, write.vmid) for write in run.journal.unfinished()] == [("pve1", 108), ("pve2", 0)]
    assert abandoned_vms.find(tmp_path, "pve1", 107, UUID).may_have_data
