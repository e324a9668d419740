"""What is remembered about a VM's Node: its role tag, and the labels of the Node that it had before."""

from unittest.mock import Mock

from homelab.errors import Unreachable
from homelab.k3s_manager.nodes.node_sync import NodeSync
from homelab.k3s_manager.nodes.vm_tags import repair_membership_record
from homelab.model import TAG_AGENT, Action, Verdict
from homelab.model.history import FormerNode
from homelab.state.journal import find_former_node, has_left_k3s, record_leaving_node
from unit.builders import NODE, UUID, k3s_node, node_config, node_facts, node_plan, vm
from unit.contexts import context


def test_label_of_the_previous_node_does_not_override_the_one_in_env():
    journal = context(None).journal
    record_leaving_node(journal, UUID, FormerNode(TAG_AGENT, labels=("disk=hdd",)))
    plan = node_plan(Action.KEEP, node_facts(Verdict.HEALTHY, vm(), config=node_config(labels=(("disk", "ssd"),))))
    servers = Mock()

    assert NodeSync(servers, journal, Mock()).take_over(plan, vm()) == ()

    servers.ask.assert_not_called()
    assert find_former_node(journal, NODE.vm_name, vm().config) is None


def test_node_without_labels_counts_as_a_member_once_it_has_joined_again():
    journal = context(None).journal
    record_leaving_node(journal, UUID, FormerNode(TAG_AGENT))
    assert has_left_k3s(journal, UUID)

    NodeSync(Mock(), journal, Mock()).take_over(node_plan(Action.KEEP, node_facts(Verdict.HEALTHY, vm())), vm())

    assert not has_left_k3s(journal, UUID)


def test_wrong_agent_tag_is_not_reported_as_corrected_if_proxmox_does_not_answer():
    mistagged = vm({"tags": f"homelab;{TAG_AGENT}"})
    pve = Mock(vm_config=lambda *_: mistagged.config, set_vm=Mock(side_effect=Unreachable("pve1")))
    servers = Mock(ca_hash="0123456789ab", node=k3s_node)

    assert repair_membership_record(context(pve), servers, mistagged, is_server=True) is False
