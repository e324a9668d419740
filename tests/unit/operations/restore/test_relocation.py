"""Which VMs `restore --place` gives up with a dead host, and when it refuses to."""

from dataclasses import replace
from unittest.mock import Mock

import pytest

from homelab.errors import Failed
from homelab.operations.restore import relocation
from homelab.state import abandoned_vms
from homelab.vm_manager.removal import lost_vms
from unit.builders import config, node_config
from unit.operations.restore.inventories import backup, member
from unit.operations.worlds import World, numbered_vm

BACKUP = backup(member(1), member(3))
ALIVE = lost_vms.still_alive_error("pve3", "it responds")


@pytest.fixture
def context(request, monkeypatch):
    """pve1 and pve3 have a VM each, and pve3 is dead."""
    world = World(request)
    world.pve.vms = [numbered_vm(1), numbered_vm(3)]
    del world.pve.links["pve3"]
    monkeypatch.setattr(lost_vms, "refuse_if_alive", Mock())
    monkeypatch.setattr(relocation.CopyRecovery, "describe", lambda _: [])
    return world.context(config(node_config(1), node_config(3)))


def test_only_the_vms_of_a_dead_host_are_given_up(context):
    planned = relocation.plan(context, BACKUP, {"pve1": "none", "pve3": "none"})

    assert ([vm.vmid for vm in planned.vms], planned.edits) == ([109], {"NODE_ENABLED_3": "0"})


def test_host_is_not_given_up_without_proxmox_quorum(context):
    minority = replace(context, cluster=context.cluster._replace(is_quorate=False))

    with pytest.raises(Failed, match="quorum"):
        relocation.plan(minority, BACKUP, {"pve3": "none"})


def test_host_that_is_only_cut_off_is_not_given_up(context):
    lost_vms.refuse_if_alive.side_effect = ALIVE

    with pytest.raises(Failed, match="pve3 may still be running"):
        relocation.plan(context, BACKUP, {"pve3": "none"})


def test_host_that_returns_after_the_plan_keeps_its_vms(context):
    planned = relocation.plan(context, BACKUP, {"pve3": "none"})
    lost_vms.refuse_if_alive.side_effect = ALIVE

    with pytest.raises(Failed, match="pve3 may still be running"):
        relocation.apply(context, planned)

    assert not abandoned_vms.load(context.state_dir)


def test_vm_with_the_same_name_on_a_living_host_is_not_given_up(context):
    context.pve.vms.append(numbered_vm(2, {"name": "k3s-vm-pve3"}))

    assert [vm.vmid for vm in relocation.plan(context, BACKUP, {"pve3": "none"}).vms] == [109]
