"""Whether a new VM may take the name of an existing Node."""

from unittest.mock import Mock

import pytest

from homelab.errors import NodeFailed, NotThere
from homelab.k3s_manager.membership.name_conflicts import check_name, find_name_conflict
from homelab.model import Action, Verdict, VmRow
from homelab.model.proxmox import ABANDONED_NAME
from unit.builders import NODE, UUID, agent_node, k3s_cluster, node_facts, node_plan, vm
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


@pytest.mark.parametrize(
    ("verdict", "is_conflict"), [(Verdict.ABSENT, True), (Verdict.UNKNOWN, False), (Verdict.UNREACHABLE, False)]
)
def test_vm_that_cannot_be_read_is_not_taken_for_another_machine(verdict, is_conflict):
    pve = Mock(cluster_vms=lambda: [VmRow(107, "pve1", NODE.vm_name)], vm_config=Mock(return_value=vm().config))
    cluster = k3s_cluster(agent_node(NODE.vm_name, is_ready=False))

    conflict = find_name_conflict(context(pve), node_plan(Action.CREATE, node_facts(verdict)), cluster)

    assert (conflict is not None) == is_conflict
