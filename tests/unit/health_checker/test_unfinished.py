"""The work that earlier runs and versions have left unfinished."""

import pytest

from homelab.health_checker.unfinished import find_vm_work, list_unfinished
from homelab.model import Action, Plan
from homelab.state.journal import UPGRADING
from unit.builders import k3s_cluster, k3s_node, vm
from unit.contexts import context
from unit.vm_manager.one_vm import NAME, NEW_OS, REBUILD, SWAPPED, noted, plan_for


@pytest.mark.parametrize(
    ("is_ready", "unfinished"), [(False, ["the upgrade to k3s v1.34.1+k3s1 was interrupted"]), (True, [])]
)
def test_upgrade_by_version_1_8_1_counts_as_interrupted_while_a_node_is_not_ready(is_ready, unfinished):
    run = context(None)
    node = k3s_node("k3s-vm-pve1", is_ready=is_ready)
    run.journal.note(UPGRADING, file="backup.tar.gz", goal="v1.34.1+k3s1", releases={node.name: node.version})

    assert [work.what for work in list_unfinished(run, Plan((), k3s_cluster(node)))] == unfinished


@pytest.mark.parametrize(
    ("disks", "rebuild", "offers_undo"),
    [
        pytest.param(SWAPPED, REBUILD, True, id="on-the-new-os"),
        pytest.param({}, REBUILD, False, id="not-swapped-yet"),
        pytest.param({"scsi0": NEW_OS}, REBUILD, False, id="old-disk-deleted"),
        pytest.param(SWAPPED, REBUILD._replace(copies_data=True), False, id="data-has-left-the-old-disk"),
        pytest.param(SWAPPED, REBUILD._replace(installs_new_os=False), False, id="is-an-undo-itself"),
    ],
)
def test_unfinished_rebuild_offers_undo_only_if_the_old_os_could_come_back(disks, rebuild, offers_undo):
    facts = plan_for(noted(vm(disks), unfinished_rebuild=rebuild), Action.FINISH).facts

    work = find_vm_work(facts, k3s_cluster())

    assert (f"undo {NAME}" in work.cure) is offers_undo
