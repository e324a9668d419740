"""When `delete-vm --host-is-gone` refuses to give up a VM, and what it says otherwise."""

import pytest

from homelab.errors import ExitCode, Failed, NodeFailed
from homelab.model import DeletionRisks, K3sFacts
from homelab.operations.delete import lost_block, lost_vm
from homelab.operations.delete.vm import DeletionRequest
from homelab.recovery import dead_host_steps
from homelab.state import abandoned_vms
from homelab.vm_manager.removal import lost_vms
from support.changes import replace
from unit.builders import config, node_config
from unit.operations.worlds import NO_ANSWER, World, k3s_with_servers, numbered_vm

LOST, *SURVIVORS = map(numbered_vm, (1, 2, 3))
CONFIG = replace(config(*map(node_config, (1, 2, 3))), texts={f"NODE_{number}": f"pve{number}" for number in (1, 2, 3)})
BY_VMID = DeletionRequest("pve1", LOST.vmid, LOST.config.name, is_forced=False, accepts_data_loss=False)
BY_NAME = BY_VMID._replace(vmid=None)


@pytest.fixture
def world(request):
    """Three servers, of which the first is on a dead host."""
    world = World(request, lost_vm)
    world.pve.vms = [LOST, *SURVIVORS]
    del world.pve.links["pve1"]
    cluster = k3s_with_servers(LOST, *SURVIVORS)
    world.set_cluster(cluster._replace(nodes=(cluster.nodes[0]._replace(is_ready=False), *cluster.nodes[1:])))
    world.patch.setattr(lost_vms, "find_answering_macs", lambda *_: [])
    world.patch.setattr(dead_host_steps, "list_copies", lambda *_: dead_host_steps.SurvivingCopies())
    return world


def give_up(world, request=BY_VMID, **options):
    context = world.context(CONFIG, unreached={"pve1": NO_ANSWER.problem}, silent=frozenset({"pve1"}), **options)
    return lost_vm.delete(context, request, assume_yes=True)


def assert_nothing_was_given_up(world):
    world.k3s.changes.remove.assert_not_called()
    assert not abandoned_vms.load(world.state_dir)


def test_k3s_node_without_a_vm_is_kept_if_its_host_is_online(world):
    world.pve.vms = SURVIVORS
    world.pve.links["pve1"] = object()

    with pytest.raises(NodeFailed, match="pve1 is not gone"):
        lost_vm.delete(world.context(CONFIG), BY_NAME, assume_yes=True)

    assert_nothing_was_given_up(world)


def test_nothing_is_given_up_if_the_vms_cannot_be_listed(world):
    world.pve.failing = {"resources": NO_ANSWER}

    with pytest.raises(Failed, match="connection refused"):
        give_up(world, BY_NAME)

    assert_nothing_was_given_up(world)


def test_member_of_another_cluster_is_kept(world):
    world.k3s.risks.assess_deletion.return_value = DeletionRisks(other_cluster="0123456789ab")

    with pytest.raises(NodeFailed, match=r"member of another k3s cluster \(0123456789ab\)") as raised:
        give_up(world)

    assert "--env" in raised.value.cure
    assert_nothing_was_given_up(world)


def test_unreachable_k3s_that_may_have_its_quorum_is_first_to_be_reached_and_not_restored(world):
    world.pve.vms = [numbered_vm(number, {"tags": "homelab;homelab-server"}) for number in (1, 2, 3)]
    world.set_cluster(K3sFacts(is_wanted=True, problem=NO_ANSWER.problem))

    with pytest.raises(NodeFailed, match="cannot remove k3s-vm-pve1 from k3s: no answer") as raised:
        give_up(world)

    assert raised.value.cure.startswith(NO_ANSWER.cure)
    assert "Restore only if most servers cannot be started again." in raised.value.cure
    assert_nothing_was_given_up(world)


def test_volumes_that_cannot_be_listed_are_announced_and_recorded_as_possible_data(world):
    world.k3s.risks.assess_deletion.return_value = DeletionRisks(data=None)

    assert give_up(world) == ExitCode.OK

    assert "Its volumes cannot be listed. Any that existed only on this VM are lost." in world.read_output()
    assert [(vm.vmid, vm.may_have_data) for vm in abandoned_vms.load(world.state_dir)] == [(LOST.vmid, True)]


def test_user_is_told_if_kubectl_uses_the_lost_server(world):
    world.point_kubectl_at("192.0.2.107")

    assert give_up(world) == ExitCode.OK

    world.k3s.changes.remove.assert_called_once_with("k3s-vm-pve1", LOST.config.uuid)
    assert "kubectl still connects to k3s-vm-pve1 (192.0.2.107)" in world.read_output()


@pytest.mark.parametrize(("target", "has_replacement"), [("pve2", True), (lost_block.NONE, False)])
def test_block_that_needs_no_edit_leaves_env_alone_and_suggests_a_run_only_if_it_has_a_host(
    world, target, has_replacement
):
    lost_block.apply_edits(world.context(), {}, target)

    output = world.read_output()
    assert "Updated .env" not in output
    assert ("To create its replacement" in output) is has_replacement
