"""What `delete-vm` refuses, and what it says before and after a deletion."""

from contextlib import nullcontext
from dataclasses import replace

import pytest

from homelab.errors import ExitCode, NodeFailed, Problem, Unreachable
from homelab.operations.delete import vm as delete_vm
from homelab.operations.delete.vm import DeletionRequest
from unit.builders import STOPPED, config, k3s_cluster, node_config
from unit.operations.worlds import NO_ANSWER, World, k3s_with_servers, numbered_vm

VM = numbered_vm(1, **STOPPED)
OTHERS = [numbered_vm(number) for number in (2, 3, 4)]
REQUEST = DeletionRequest("pve1", VM.vmid, VM.config.name, is_forced=True, accepts_data_loss=False)
REFUSED_LOGIN = Problem("cannot log in to pve1", "the key was refused", "Add your key.")


@pytest.fixture
def world(request):
    world = World(request, delete_vm)
    world.pve.vms = [VM]
    return world


@pytest.fixture
def server(world):
    """The VM is a stopped server beside three that work."""
    cluster = k3s_with_servers(VM, *OTHERS)
    world.set_cluster(cluster._replace(nodes=(cluster.nodes[0]._replace(is_ready=False), *cluster.nodes[1:])))


@pytest.mark.parametrize("failing", [{}, {"vm_status": NO_ANSWER}], ids=["others-report-on-it", "unreadable"])
def test_vm_on_an_unreached_host_is_kept_and_the_error_is_that_of_the_host(world, failing):
    world.pve.failing = failing

    with pytest.raises(NodeFailed) as raised:
        delete_vm.delete(world.context(unreached={"pve1": REFUSED_LOGIN}), REQUEST, assume_yes=True)

    assert raised.value.problem == REFUSED_LOGIN
    assert world.pve.vms == [VM]


def test_vm_that_cannot_be_read_is_not_reported_as_missing(world):
    world.pve.failing = {"vm_status": NO_ANSWER}

    with pytest.raises(Unreachable, match="connection refused"):
        delete_vm.delete(world.context(), REQUEST, assume_yes=True)

    assert world.pve.vms == [VM]


@pytest.mark.parametrize(
    ("block", "is_member", "is_deleted"),
    [
        pytest.param(node_config(), True, True, id="node in .env"),
        pytest.param(node_config(), False, False, id="no node of this cluster"),
        pytest.param(node_config(is_adopted=True), True, False, id="adopted"),
        pytest.param(node_config(2), True, False, id="not in .env"),
    ],
)
def test_vm_without_the_tag_needs_force_unless_runs_look_after_it(world, block, is_member, is_deleted):
    untagged = numbered_vm(1, {"tags": ""}, **STOPPED)
    world.pve.vms = [untagged]
    own, *others = k3s_with_servers(untagged, *OTHERS).nodes
    world.set_cluster(k3s_cluster(own._replace(is_ready=False), *others) if is_member else k3s_cluster(*others))
    context = world.context(config(block))

    with nullcontext() if is_deleted else pytest.raises(NodeFailed, match="lacks the tag homelab"):
        delete_vm.delete(context, REQUEST._replace(is_forced=False), assume_yes=True)

    assert world.pve.vms == ([] if is_deleted else [untagged])


@pytest.mark.usefixtures("server")
@pytest.mark.parametrize("has_longhorn", [True, False])
def test_deleted_member_gets_advice_on_longhorn_only_if_that_is_installed(world, has_longhorn):
    world.k3s.servers.ask.return_value = has_longhorn

    assert delete_vm.delete(world.context(), REQUEST, assume_yes=True) == ExitCode.OK

    assert world.pve.vms == []
    assert ("delete nodes.longhorn.io k3s-vm-pve1" in world.read_output()) is has_longhorn


@pytest.mark.usefixtures("server")
@pytest.mark.parametrize(("address", "is_stale"), [("192.0.2.107", True), ("192.0.2.108", False)])
def test_user_is_told_if_kubectl_uses_the_deleted_server(world, address, is_stale):
    world.point_kubectl_at(address)

    assert delete_vm.delete(world.context(), REQUEST, assume_yes=True) == ExitCode.OK

    assert ("kubectl still connects to k3s-vm-pve1" in world.read_output()) is is_stale


def test_vm_named_after_a_misspelled_host_is_created_again_only_if_env_has_its_name(world):
    world.pve.vms = [numbered_vm(1, {"name": "k3s-vm-pev1"}, **STOPPED)]
    block = node_config(vm_name="k3s-vm-pev1", vm_named_after="pev1")

    assert delete_vm.delete(world.context(config(block)), REQUEST, assume_yes=True) == ExitCode.OK

    output = world.read_output()
    assert "To have the next run create it again, set VM_NAME_1=k3s-vm-pev1." in output
    assert "The next run will create it again" not in output


@pytest.mark.parametrize("machine", ["pve2", None])
def test_advice_to_disable_the_block_names_the_command_that_tells_a_remote_schedule(world, machine):
    settings = config(node_config())
    schedule = settings.schedule._replace(machine=machine, public_key="ssh-ed25519 AAAA homelab-schedule-1")

    assert delete_vm.delete(world.context(replace(settings, schedule=schedule)), REQUEST, assume_yes=True) == 0

    assert (" schedule\n" in world.read_output().partition("NODE_ENABLED_1=0")[2]) is bool(machine)


@pytest.mark.parametrize(("remaining", "tolerated"), [(3, 1), (4, 1), (5, 2)])
def test_summary_says_how_many_failures_three_or_more_remaining_servers_survive(remaining, tolerated):
    cluster = k3s_with_servers(*map(numbered_vm, range(1, remaining + 2)))

    assert list(delete_vm.describe_remaining_servers(VM, cluster)) == [
        f"This leaves {remaining} servers, so the cluster survives the failure of {tolerated}."
    ]
