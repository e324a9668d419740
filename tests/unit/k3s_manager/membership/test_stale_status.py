"""After an outage, a Node is still marked Ready. Only its kubelet's heartbeat shows whether that is true."""

from unittest.mock import Mock, create_autospec

import pytest

from homelab.errors import Problem, Unreachable
from homelab.guest.access.login import GuestAccess
from homelab.k3s_manager.cluster.server_pool import ServerPool
from homelab.k3s_manager.data_disk.access import DataDisks
from homelab.k3s_manager.membership.join import Joiner
from homelab.k3s_manager.service.readiness import NotReady
from homelab.model import Action, K3sFacts, Verdict
from unit.builders import UUID, k3s_node, node_facts, node_plan, vm
from unit.contexts import context


def test_only_server_that_stays_silent_is_not_ready_since_nothing_else_would_mark_its_node(mocker):
    mocker.patch.object(GuestAccess, "connect_once", side_effect=Unreachable("SSH does not respond"))
    run = context(Mock(spec=[]))
    plan = node_plan(Action.START, node_facts(Verdict.STOPPED, vm()))
    node = k3s_node(plan.config.vm_name)._replace(system_uuid=UUID)
    servers = create_autospec(ServerPool, instance=True, config=run.config.k3s)
    servers.nodes.return_value = (node,)
    servers.node.return_value = node
    servers.is_silent.return_value = True
    data_disks = create_autospec(DataDisks, instance=True)
    data_disks.find_session.return_value = None
    roles = Mock(spec=["record_role", "list_plans"], **{"list_plans.return_value": ()})
    down = K3sFacts(is_wanted=True, problem=Problem("cannot query k3s"), known_servers=(UUID,))

    with pytest.raises(NotReady, match="its kubelet has stopped reporting"):
        Joiner(run, servers, Mock(spec=[]), roles, data_disks).keep_member(plan, vm(), down)
