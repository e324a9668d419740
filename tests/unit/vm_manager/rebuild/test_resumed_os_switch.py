"""After a power cut during a rebuild, the old OS may have booted and be a server that etcd needs."""

from types import SimpleNamespace

import pytest

from homelab.errors import Blocked
from homelab.model import Action, K3sFacts, K3sNode, VmConfig, VmFacts
from homelab.planning.disruption.disruptions import RUNNING
from homelab.vm_manager.rebuild.disk_swap import SystemDisk
from homelab.vm_manager.rebuild.membership import OsSwitcher

OLD_DISK = "tank:vm-100-disk-0"


def test_resumed_rebuild_does_not_take_down_a_server_that_etcd_needs(mocker):
    context, k3s, swapper, node = (mocker.MagicMock() for _ in range(4))
    servers = tuple(
        K3sNode(name, name != "c", name, "", is_server=True, is_etcd=True, is_etcd_voter=True) for name in "abc"
    )
    k3s.last_facts = K3sFacts(is_wanted=True, nodes=servers)
    k3s.servers.nodes.return_value = servers
    node.action = Action.FINISH
    node.facts.found = VmFacts("pve1", 100, RUNNING, VmConfig({"smbios1": "uuid=a", "scsi1": OLD_DISK}))
    node.facts.past.unfinished_rebuild = SimpleNamespace(
        old_volume=OLD_DISK, copies_from_old_disk=True, copies_data=True
    )

    with pytest.raises(Blocked, match="already down: c"):
        OsSwitcher(context, k3s, swapper).change(node, SystemDisk("tank:0", is_new=True), lambda: None)

    k3s.changes.drained_for_rebuild.assert_not_called()
    swapper.begin.assert_not_called()
