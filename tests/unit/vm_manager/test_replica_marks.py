"""A replica whose mark cannot be stored is never started, because no other machine would recognize it."""

from unittest.mock import Mock

import pytest

from homelab.errors import Unreachable
from homelab.model import Action, DataDisk, Plan, Verdict
from homelab.model.history import REPLICA_OF
from homelab.vm_manager.replica_marks import save_marks
from unit.builders import k3s_cluster, node_facts, node_plan, past, vm
from unit.vm_manager.one_vm import DATA, WITH_DATA_DISK, OneVm, noted, writing_context

REPLICA = noted(vm(WITH_DATA_DISK), data_disk=DataDisk(DATA, 0))
HISTORY = past(data_disk=DataDisk(DATA, 0, f"{REPLICA_OF}pve2"))


@pytest.fixture
def run(tmp_path):
    pve = OneVm(REPLICA)
    pve.set_vm = Mock(side_effect=Unreachable("pve1", "no route"))
    return writing_context(pve, tmp_path)


def plan_with(action):
    facts = node_facts(Verdict.STOPPED, REPLICA, past=HISTORY, is_new_replica=True)
    return Plan((node_plan(action, facts),), k3s_cluster())


def test_run_ends_if_it_cannot_mark_a_replica_that_it_would_change(run):
    with pytest.raises(Unreachable, match="no route"):
        save_marks(run, plan_with(Action.REPLACE))


def test_replica_that_is_left_alone_stays_new_if_it_cannot_be_marked(run):
    (node,) = save_marks(run, plan_with(Action.NOTHING)).nodes

    assert node.facts.is_new_replica
