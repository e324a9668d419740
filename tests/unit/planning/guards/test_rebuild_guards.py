"""Which guards apply to a rebuild, and which of them a demotion or an undo lifts."""

import pytest

from homelab.model import Attachments, DeletionRisks, K3sFacts, RiskAssessment
from homelab.model.settings import Operation, Role, VmRequest
from homelab.planning.guards.k3s import data_migration_guards
from homelab.planning.guards.proxmox import rebuild_guards
from homelab.planning.guards.rules import find_rebuild_guards
from homelab.planning.specification.data_disk import OPTIONS
from unit.builders import STOPPED, agent_node, k3s_cluster, k3s_node, node_config, servers, vm

NAME = "k3s-vm-pve1"
OS_DISK = "local-zfs:vm-107-disk-0"
DATA_VOLUME = "local-zfs:vm-107-disk-1"
DATA_DISK = {"scsi20": f"{DATA_VOLUME},{OPTIONS}"}
NOT_USED_YET = "homelab: data disk not used yet"
NEW_NODE = RiskAssessment(Attachments(), DeletionRisks())
REBUILD = VmRequest(Operation.REBUILD)
TWO_SERVERS = k3s_cluster(k3s_node(NAME), *servers(1))


@pytest.mark.parametrize(
    ("missing", "expected"),
    [
        pytest.param((), [], id="none"),
        pytest.param((OS_DISK,), [False], id="os-disk"),
        pytest.param((DATA_VOLUME,), [False, True], id="data-disk"),
        pytest.param(None, [False], id="unknown"),
    ],
)
def test_only_a_data_disk_that_is_known_to_be_missing_blocks_a_forced_rebuild(missing, expected):
    guards = rebuild_guards(vm(DATA_DISK), NAME, Attachments(missing_disks=missing))

    assert [guard.is_absolute for guard in guards] == expected


@pytest.mark.parametrize(("declared", "is_guarded"), [((), True), (("usb0",), False)])
def test_hardware_from_vm_options_does_not_block_a_rebuild(declared, is_guarded):
    assert bool(rebuild_guards(vm({"usb0": "host=1"}), NAME, Attachments(), declared=declared)) is is_guarded


@pytest.mark.parametrize(
    ("values", "is_guarded"),
    [
        pytest.param({}, False, id="single-disk"),
        pytest.param(DATA_DISK, False, id="move-is-finished"),
        pytest.param({**DATA_DISK, "description": NOT_USED_YET}, True, id="move-is-unfinished"),
    ],
)
def test_rebuild_waits_while_the_k3s_data_may_be_on_either_disk(values, is_guarded):
    assert bool(data_migration_guards(vm(values))) is is_guarded


def test_first_server_of_an_unfinished_cluster_is_guarded_even_with_a_data_disk():
    risk_assessment = NEW_NODE._replace(keeps_member=True, is_bootstrapping=True)

    (guard,) = find_rebuild_guards(vm(DATA_DISK), node_config(), K3sFacts(is_wanted=False), risk_assessment, REBUILD)

    assert guard.sentence == "a k3s cluster is being created on it"


@pytest.mark.parametrize(
    ("role", "operation", "status", "cluster", "may_leave"),
    [
        pytest.param(Role.AGENT, Operation.REBUILD, {}, TWO_SERVERS, True, id="demoted"),
        pytest.param(Role.AUTO, Operation.UNDO, {}, TWO_SERVERS, True, id="undone"),
        pytest.param(Role.AUTO, Operation.REBUILD, {}, TWO_SERVERS, False, id="stays-a-server"),
        pytest.param(Role.AGENT, Operation.REBUILD, STOPPED, TWO_SERVERS, False, id="etcd-has-no-quorum-to-remove-it"),
        pytest.param(Role.AGENT, Operation.REBUILD, {}, k3s_cluster(k3s_node(NAME)), False, id="only-voter"),
    ],
)
def test_one_of_two_running_voters_may_leave_etcd_for_a_demotion_or_an_undo(
    role, operation, status, cluster, may_leave
):
    found = vm(DATA_DISK, **status)

    guards = find_rebuild_guards(found, node_config(role=role), cluster, NEW_NODE, VmRequest(operation))

    assert (guards == ()) is may_leave


@pytest.mark.parametrize(
    ("own_node", "address", "data", "blames_address"),
    [
        pytest.param(k3s_node(NAME), "192.0.2.6", ("db",), [True], id="server-moves"),
        pytest.param(k3s_node(NAME), "192.0.2.6", (), [], id="server-moves-and-loses-nothing"),
        pytest.param(k3s_node(NAME), "192.0.2.5", ("db",), [False], id="server-stays"),
        pytest.param(agent_node(NAME), "192.0.2.6", ("db",), [False], id="agent-may-move-freely"),
    ],
)
def test_new_address_is_blamed_only_for_the_guards_of_a_server_that_moves(own_node, address, data, blames_address):
    found = vm({**DATA_DISK, "ipconfig0": "ip=192.0.2.5/24"})
    block = node_config(ip_config=f"ip={address}/24")
    risk_assessment = NEW_NODE._replace(k3s_risks=DeletionRisks(data=data))

    guards = find_rebuild_guards(found, block, k3s_cluster(own_node, *servers(2)), risk_assessment, REBUILD)

    assert ["changes its address" in guard.sentence for guard in guards] == blames_address
