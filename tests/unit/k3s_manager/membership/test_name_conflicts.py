"""Whether a new VM may take the name of an existing Node."""

from unittest.mock import Mock

import pytest

from homelab.errors import NodeFailed, NotThere
from homelab.k3s_manager.membership.name_conflicts import check_name
from homelab.model import Verdict, VmRow
from homelab.model.proxmox import ABANDONED_NAME
from unit.builders import NODE, UUID, agent_node, node_facts, vm
from unit.contexts import context

GONE = NotThere("VM 200", "Configuration file does not exist", status=500)
UNKNOWN_MACHINE = f"its system UUID {UUID} does not match any current or known former VM"


@pytest.mark.parametrize(
    ("row", "config", "why"),
    [
        (VmRow(200, "pve2", "old"), vm().config, "VM 200 on pve2 has the same system UUID"),
        (VmRow(200, "pve2", ABANDONED_NAME), vm().config, UNKNOWN_MACHINE),
        (VmRow(200, "pve2", "dns", is_container=True), GONE, UNKNOWN_MACHINE),
        (VmRow(200, "pve2", "old"), GONE, "cannot check VM 200: it is being migrated from pve2"),
    ],
    ids=["existing", "abandoned", "container", "migrating"],
)
def test_node_that_is_down_keeps_its_name_and_the_reason_depends_on_the_other_guests(tmp_path, row, config, why):
    pve = Mock(cluster_vms=lambda: [row], vm_config=Mock(side_effect=[config]))
    node = agent_node(NODE.vm_name, is_ready=False)

    with pytest.raises(NodeFailed, match=why):
        check_name(context(pve, state_dir=tmp_path), node_facts(Verdict.ABSENT), node)
