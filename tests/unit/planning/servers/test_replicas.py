"""When a server that has changed hosts counts as a replica."""

import pytest

from homelab.model import DataDisk, Rebuild, TaskRow
from homelab.model.proxmox import StorageUsage
from homelab.model.settings import ZONE_LABEL
from homelab.planning.servers import replicas
from homelab.planning.specification.data_disk import OPTIONS, has_restored_data_disk
from homelab.state import vm_notes
from homelab.state.records.server_hosts import LastHost
from unit.builders import agent_node, k3s_cluster, k3s_node, servers, vm

NAME = "k3s-vm-pve1"
DISK = DataDisk("tank:vm-107-disk-1", 1_760_000_000.0, "first")
SHARED = [StorageUsage("pve1", "tank", "rbd", True, 0, 1)]
SEVERAL = k3s_cluster(k3s_node(NAME), *servers(2))


def server(generation="first", **status):
    bare = vm({"scsi20": f"{DISK.volume},{OPTIONS}", "vmgenid": generation, "tags": "homelab"}, **status)
    return vm_notes.as_if_saved(bare, vm_notes.read(bare.config)._replace(data_disk=DISK))


def tasks(text):
    """Build a host's tasks, newest first. One that ends with "!" has failed."""
    return [TaskRow("", word.rstrip("!"), "107", "", 0, 1, "error" if "!" in word else "OK") for word in text.split()]


@pytest.mark.parametrize(
    ("found", "cluster", "storages", "expected"),
    [
        (server(), SEVERAL, [], True),
        (server(), SEVERAL, SHARED, False),
        (server(), k3s_cluster(k3s_node(NAME)), [], False),
        (server(), k3s_cluster(agent_node(NAME), *servers(3)), [], False),
        (server("restored"), SEVERAL, [], False),
        (server(lock="migrate"), SEVERAL, [], False),
    ],
)
def test_only_one_of_several_servers_with_a_local_data_disk_is_examined(found, cluster, storages, expected):
    assert replicas.could_be_replica(found, cluster, storages) is expected


@pytest.mark.parametrize(
    ("last", "zone", "former"),
    [
        (LastHost("pve3", "first"), "", "pve3"),
        (LastHost("pve1", "first"), "pve3", ""),
        (LastHost("pve3", "first"), "pve1", ""),  # a run on another machine has judged the move
        (LastHost("pve3", "earlier"), "", ""),  # the new vmgenid has shown it
        (None, "pve3", "pve3"),
        (None, "basement", ""),
        (None, "", ""),
    ],
)
def test_former_host_comes_from_the_journal_or_the_zone(last, zone, former):
    cluster = k3s_cluster(k3s_node(NAME, labels={ZONE_LABEL: zone}))

    assert replicas.find_former_host(server(), last, cluster, ["pve1", "pve3"]) == former


@pytest.mark.parametrize(
    ("history", "has_left", "still_runs"),
    [
        ("", False, False),
        ("vzdump qmigrate qmstart", True, False),
        ("vzdump qmstart qmigrate", False, True),
        ("qmigrate! qmstart", False, True),
        ("qmstop qmstart", False, False),
        ("qmstart!", False, False),
    ],
)
def test_newest_start_or_migration_on_a_host_decides(history, has_left, still_runs):
    assert replicas.has_migrated_away(tasks(history)) is has_left
    assert (replicas.find_lasting_start(tasks(history)) is not None) is still_runs


def test_mark_is_read_back_as_a_restore_and_voids_an_unfinished_rebuild():
    found = server()
    rebuild = Rebuild(DISK.since, "scsi0", "tank:vm-107-disk-0", was_running=True, generation="first")
    record = replicas.with_replica_mark(vm_notes.read(found.config)._replace(unfinished_rebuild=rebuild), "pve3")

    marked = vm_notes.read(vm_notes.as_if_saved(found, record).config)

    assert (has_restored_data_disk(marked.config), marked.is_rebuild_stale) == (True, True)
    assert marked.data_disk
    assert (marked.data_disk.replica_of, DISK.replica_of) == ("pve3", "")
