"""What runs conclude and remember about a server that they find on another host."""

from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from homelab.errors import Refused, Unreachable
from homelab.health_checker.vms.moved_vms import hold_if_disks_stayed
from homelab.health_checker.vms.restored_servers import mark_if_replica
from homelab.k3s_manager.data_disk.access import DataDisks
from homelab.model import Action, DataDisk, Plan, TaskRow, Verdict
from homelab.model.settings import ZONE_LABEL
from homelab.planning.specification.data_disk import OPTIONS
from homelab.state import vm_notes
from homelab.state.journal import Journal
from homelab.state.records.server_hosts import find_last_host
from homelab.vm_manager.replica_marks import record_hosts
from support.clock import SteppingClock
from unit.builders import CONFIG, STOPPED, k3s_cluster, k3s_node, node_config, node_facts, node_plan, servers, vm

DISK = DataDisk("tank:vm-107-disk-1", 1_760_000_000.0, "first")
CLUSTER = k3s_cluster(k3s_node("k3s-vm-pve1", labels={ZONE_LABEL: "pve3"}), *servers(2))
INVENTORY: Any = SimpleNamespace(storages=())
MIGRATION = TaskRow("", "qmigrate", "107", "", 0, 1, "OK")


def server(verdict=Verdict.STOPPED, **changes):
    status = STOPPED if verdict is Verdict.STOPPED else {}
    bare = vm({"scsi20": f"{DISK.volume},{OPTIONS}", "vmgenid": "first", "tags": "homelab"}, **status)
    return node_facts(
        verdict, vm_notes.as_if_saved(bare, vm_notes.read(bare.config)._replace(data_disk=DISK)), **changes
    )


@pytest.fixture
def context(tmp_path):
    return SimpleNamespace(
        cluster=SimpleNamespace(members=[SimpleNamespace(name="pve1"), SimpleNamespace(name="pve3")]),
        journal=Journal(tmp_path / "journal.jsonl", SteppingClock()),
        pve=Mock(tasks=Mock(return_value=())),
        is_offline=lambda _: False,
        config=CONFIG,
    )


@pytest.mark.parametrize(
    ("found", "former_tasks", "verdict", "is_marked", "is_host_recorded"),
    [
        (Verdict.STOPPED, [MIGRATION], Verdict.STOPPED, False, True),
        (Verdict.STOPPED, [], Verdict.STOPPED, True, False),
        (Verdict.STOPPED, Unreachable("pve3", "timed out"), Verdict.UNKNOWN, False, False),
        (Verdict.HEALTHY, Unreachable("pve3", "timed out"), Verdict.HEALTHY, True, False),
    ],
)
def test_tasks_of_the_former_host_decide(context, found, former_tasks, verdict, is_marked, is_host_recorded):
    context.pve.tasks.side_effect = [former_tasks, []]
    k3s: Any = SimpleNamespace(addresses=SimpleNamespace(seen=[Mock(uuid=node.system_uuid) for node in CLUSTER.nodes]))

    node = mark_if_replica(context, server(found), CLUSTER, INVENTORY)
    record_hosts(context, k3s, Plan((node_plan(Action.NOTHING, node),), CLUSTER), ())

    assert (node.verdict, node.is_new_replica) == (verdict, is_marked)
    assert (find_last_host(context.journal, node.found) is not None) is is_host_recorded


def test_server_whose_disks_cannot_be_listed_is_blocked_without_a_mark(context):
    context.pve.missing_disks.side_effect = Unreachable("pve1", "timed out")

    node = mark_if_replica(context, server(), CLUSTER, INVENTORY)

    assert (node.verdict, node.is_new_replica) == (Verdict.UNKNOWN, False)


MISSING = (DISK.volume,)
ELSEWHERE = Refused("cannot list disks", "storage 'tank' is not available on node 'pve1'", status=500)
NOT_ONLINE = Refused("cannot list disks", "storage 'tank' is not online", status=500)


@pytest.mark.parametrize(
    ("here", "there", "is_held"),
    [
        pytest.param(MISSING, (), True, id="they are on the former host"),
        pytest.param(ELSEWHERE, (), True, id="this host lacks their storage"),
        pytest.param(MISSING, NOT_ONLINE, True, id="the former host may have them"),
        pytest.param(MISSING, MISSING, False, id="they are lost"),
        pytest.param((), (), False, id="this host has them"),
        pytest.param(None, (), False, id="the token may not see them"),
        pytest.param(NOT_ONLINE, (), False, id="this host may have them"),
    ],
)
def test_vm_is_sent_back_only_if_it_lacks_disks_that_its_former_host_may_have(context, here, there, is_held):
    context.pve.missing_disks.side_effect = [here, there]

    held = hold_if_disks_stayed(context, server(), CLUSTER)

    move = "  mv /etc/pve/nodes/pve1/qemu-server/107.conf /etc/pve/nodes/pve3/qemu-server/"
    assert held.cure.splitlines()[1] == move if is_held else held is None


@pytest.mark.parametrize("is_ha_managed", [True, False])
def test_offline_host_of_the_block_counts_as_the_former_one_only_under_ha(context, is_ha_managed):
    context.is_offline = lambda _: True
    context.pve.missing_disks.return_value = MISSING
    node = server(config=node_config(migrated_from="pve2"))
    node = node._replace(vm=node.found._replace(status=node.found.status._replace(is_ha_managed=is_ha_managed)))

    held = hold_if_disks_stayed(context, node, k3s_cluster())

    assert "If pve2 is gone for good" in held.cure if is_ha_managed else held is None


def test_server_that_is_marked_as_a_replica_is_sent_back_too_but_not_told_to_start(context):
    marked = mark_if_replica(context, server(), CLUSTER, INVENTORY)
    context.pve.missing_disks.side_effect = [MISSING, ()]

    assert hold_if_disks_stayed(context, marked, CLUSTER).cure.endswith(" status")


def test_force_gives_up_the_disks_on_the_former_host(context):
    context.config = Mock(**{"request.for_vm.return_value.force": True})
    context.pve.missing_disks.side_effect = [MISSING, ()]

    assert hold_if_disks_stayed(context, server(), CLUSTER) is None


def test_zone_that_the_user_has_set_does_not_show_a_move(context):
    node = server(config=node_config(labels=((ZONE_LABEL, "pve3"),)))

    assert mark_if_replica(context, node, CLUSTER, INVENTORY) == node


def test_replica_that_a_rollback_has_accepted_is_not_marked_again(context, monkeypatch):
    node = server()
    monkeypatch.setattr(vm_notes, "load", lambda _pve, _vm: vm_notes.read(node.found.config))
    monkeypatch.setattr(vm_notes, "save", Mock())
    marked = mark_if_replica(context, node, CLUSTER, INVENTORY)

    DataDisks(context, Mock()).accept_restored(marked.found)

    assert marked.is_new_replica
    assert mark_if_replica(context, node, CLUSTER, INVENTORY) == node
