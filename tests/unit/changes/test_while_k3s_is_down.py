"""Which changes a run applies while k3s is down, and what it says about the others."""

from unittest.mock import Mock

import pytest

from homelab.changes.manager import ChangeManager
from homelab.changes.vm_restart import needs_peers
from homelab.errors import Problem
from homelab.model import Action, K3sFacts, Plan, Verdict
from homelab.model.change import Change, Impact, VmEdit
from unit.builders import node_facts, node_plan, vm
from unit.contexts import context

UNEXPLAINED = K3sFacts(is_wanted=True, problem=Problem("cannot query k3s"), known_servers=(vm().config.uuid,))
DIAGNOSED = UNEXPLAINED._replace(is_diagnosed=True)
THREE_SERVERS = DIAGNOSED._replace(known_servers=(*DIAGNOSED.known_servers, "second", "third"))
DISK = Change("VM_DISK_SIZE_1", "data disk", "10 GiB", "20 GiB", env_value_name="VM_DISK_SIZE")
MEMORY = Change("VM_MEMORY_1", "memory", "2", "4", Impact.VM_RESTART, env_value_name="VM_MEMORY", payload=VmEdit({}))
LABEL = Change("K3S_LABELS_1", "label", "", "disk=ssd")


def with_change(change):
    return node_plan(Action.KEEP, node_facts(Verdict.JOINING, vm()), changes=(change,))


@pytest.mark.parametrize(
    ("change", "cluster", "is_running", "cure"),
    [
        pytest.param(DISK, UNEXPLAINED, True, "", id="a disk grows"),
        pytest.param(DISK, DIAGNOSED, False, "once k3s responds.", id="but not that of a VM that is off"),
        pytest.param(MEMORY, DIAGNOSED, True, "", id="the broken only server gets its memory"),
        pytest.param(MEMORY, UNEXPLAINED, True, "restart k3s-vm-pve1", id="it may only be unreachable"),
        pytest.param(MEMORY, THREE_SERVERS, True, "restart k3s-vm-pve1", id="one of several servers"),
        pytest.param(LABEL, DIAGNOSED, True, "once k3s responds.", id="a label needs k3s"),
    ],
)
def test_change_is_applied_or_has_other_advice_than_the_same_command(change, cluster, is_running, cure):
    run = context(None)
    if is_running:
        run.result.running_vmids[1] = vm().vmid
    k3s = Mock(last_facts=K3sFacts(is_wanted=True), observe=lambda: cluster)

    ((_, refreshed),) = ChangeManager(run, k3s).refresh(Plan((with_change(change),), cluster)).changes

    assert (refreshed.is_applicable, refreshed.cure.endswith(cure)) == (not cure, True)


@pytest.mark.parametrize(("cluster", "is_needed"), [(THREE_SERVERS, True), (DIAGNOSED, False)])
def test_more_memory_is_not_rolled_back_for_lack_of_a_quorum(cluster, is_needed):
    assert needs_peers(with_change(MEMORY), cluster) is is_needed


@pytest.mark.parametrize(
    ("cluster", "is_needed"),
    [
        pytest.param(THREE_SERVERS, True, id="one of several servers"),
        pytest.param(UNEXPLAINED._replace(known_servers=("other",)), True, id="an agent"),
        pytest.param(UNEXPLAINED, False, id="the only server"),
        pytest.param(THREE_SERVERS._replace(problem=None), False, id="k3s works"),
    ],
)
def test_vm_that_is_off_keeps_any_edit_while_it_waits_for_other_servers(cluster, is_needed):
    device = MEMORY._replace(subject="option hostpci0")

    assert (
        needs_peers(node_plan(Action.START, node_facts(Verdict.STOPPED, vm()), changes=(device,)), cluster) is is_needed
    )
