"""Which directories of pods a rebuild would lose."""

from unittest.mock import Mock

from homelab.errors import Unreachable
from homelab.k3s_manager.data_disk.data_risks import DataRiskAssessor
from unit.builders import NODE, agent_node, k3s_cluster, vm
from unit.contexts import context
from unit.k3s_manager.membership.test_k3s_draining import Cluster, with_host_path


def test_host_path_counts_as_data_if_the_vm_cannot_be_asked():
    servers = Mock(cluster=None, ask=Cluster([with_host_path("/opt/app", nodeName=NODE.vm_name)]).ask)
    guests = Mock(connect=Mock(side_effect=Unreachable("SSH to the VM", "no route")))
    report = Mock()
    assessor = DataRiskAssessor(context(None, report=report), servers, guests)

    risks = assessor.assess_rebuild(vm(), k3s_cluster(agent_node(NODE.vm_name)))

    assert ["/opt/app" in lost for lost in risks.data] == [True]
    report.note.assert_called_once_with("k3s-vm-pve1: assuming that all host paths hold data: SSH to the VM: no route")
