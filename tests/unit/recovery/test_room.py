"""Where a backup is restored, and what is said if it fits nowhere."""

from unittest.mock import Mock

import pytest

from homelab.clients.proxmox.client import Proxmox
from homelab.errors import TimedOut
from homelab.model import GIB, ClusterStatus, ProxmoxHost, VolumeRow
from homelab.model.recovery_step import StepKind
from homelab.recovery.archive_streams import ArchiveStream
from homelab.recovery.room import count_kept_bytes, is_too_large, place_backups
from homelab.recovery.surviving_copies import CopyKind, VmCopy
from unit.builders import HOST, STORAGE, config, node_config, vm
from unit.contexts import context

BLOCKS = [node_config(number) for number in (1, 2, 3, 4)]
NAME = "k3s-vm-pve3"
SAVED = vm({"scsi0": "local-zfs:vm-107-disk-0,size=200G", "scsi1": "hdd:vm-107-disk-1,size=4T,backup=0"}).config
ARCHIVE = VmCopy(CopyKind.BACKUP, "pve1", volume="local:backup/a.vma.zst", config=SAVED, size_bytes=100 * GIB)
"""It is expected to take 118 GiB, so a pool of 300 GiB needs 148 GiB free."""
NAS = STORAGE._replace(name="nas", kind="nfs", content=frozenset({"backup"}), is_shared=True)


def pool(free_gib, name=STORAGE.name, **changes):
    return STORAGE._replace(name=name, free_bytes=free_gib * GIB, total_bytes=300 * GIB, **changes)


def home(first, second):
    """Return the context of two hosts with these storages, or with an error in their place."""

    def list_storages(host):
        storages = {"pve1": first, "pve2": second}[host]
        if isinstance(storages, Exception):
            raise storages
        return storages

    pve = Mock(Proxmox, **{"storages.side_effect": list_storages, "host.return_value": HOST})
    pve.storage_settings.return_value = [{"storage": "local", "path": "/var/lib/vz"}]
    hosts = tuple(ProxmoxHost(f"pve{n}", f"192.0.2.{n}", is_online=n < 3, is_local=False) for n in (1, 2, 3, 4))
    return context(pve, config=config(*BLOCKS), cluster=ClusterStatus(hosts, is_quorate=True))


def place(run, copy=ARCHIVE):
    copies, shortages = place_backups(run, BLOCKS, {NAME: copy})
    return copies[NAME], shortages


@pytest.mark.parametrize(
    ("first", "second", "expected"),
    [
        pytest.param([pool(148), pool(290, "big")], [pool(290)], ("pve1", "local-zfs"), id="the usual place has room"),
        pytest.param([pool(147)], [pool(290)], ("pve2", "local-zfs"), id="less than a tenth would stay free"),
        pytest.param([pool(10), pool(150, "a"), pool(160, "b")], [], ("pve1", "b"), id="its roomiest other drive"),
        pytest.param([pool(150, "a"), pool(290, "b", is_shared=True)], [], ("pve1", "a"), id="a drive before a share"),
        pytest.param([pool(199, kind="lvm")], [pool(200, kind="lvm")], ("pve2", "local-zfs"), id="thick disks"),
        pytest.param(TimedOut("GET storage", "no answer"), [pool(290)], ("pve2", "local-zfs"), id="unknown room"),
    ],
)
def test_backup_goes_to_the_first_place_that_has_room(first, second, expected):
    copy, shortages = place(home(first, second))

    assert ((copy.host, copy.storage), shortages) == (expected, [])


@pytest.mark.parametrize(
    ("copy", "source"),
    [
        pytest.param(ARCHIVE, "pve1", id="on the first host"),
        pytest.param(ARCHIVE._replace(stream=ArchiveStream("pve2", "ssh cat")), None, id="on the new host"),
        pytest.param(ARCHIVE._replace(volume="nas:backup/a.vma.zst"), None, id="on a NAS"),
    ],
)
def test_other_host_streams_the_archive_only_if_it_cannot_read_it(copy, source):
    placed, _ = place(home([pool(10)], [pool(290), NAS]), copy)

    assert (placed.host, placed.stream and placed.stream.host) == ("pve2", source)


def test_host_that_cannot_get_the_archive_is_no_place():
    placed, shortages = place(home([pool(10)], [pool(290)]), ARCHIVE._replace(volume="pbs:backup/vm/107/2037"))

    assert (placed.host, len(shortages)) == ("pve1", 1)


def test_small_disks_need_no_more_than_their_size():
    copy = ARCHIVE._replace(config=vm({"scsi0": "local-zfs:vm-107-disk-0,size=5G"}).config, size_bytes=GIB)

    assert place(home([pool(35)], []), copy)[1] == []


@pytest.mark.parametrize(
    ("second", "places"),
    [
        pytest.param(pool(200), ["pve2", "pve1"], id="a pool for each"),
        pytest.param(pool(200, is_shared=True), None, id="one pool that both hosts use"),
    ],
)
def test_two_backups_do_not_count_on_the_same_room(second, places):
    backups = {NAME: ARCHIVE._replace(size_bytes=90 * GIB), "k3s-vm-pve4": ARCHIVE}

    copies, shortages = place_backups(home([second], [second]), BLOCKS, backups)

    assert (None if shortages else [copy.host for copy in copies.values()]) == places


@pytest.mark.parametrize(
    ("free_gib", "copy", "kind", "words"),
    [
        pytest.param(99, ARCHIVE, StepKind.PREPARATION, "Free 49 GiB more", id="not even the archive's size is free"),
        pytest.param(120, ARCHIVE, StepKind.RISK, "local-zfs on pve1, which has 120 GiB free", id="it may just fit"),
        pytest.param(
            120,
            ARCHIVE._replace(volume="pbs:backup/vm/107/2037", size_bytes=200 * GIB),
            StepKind.RISK,
            "may take 200 GiB",
            id="a backup server does not tell",
        ),
    ],
)
def test_owner_may_overrule_an_estimate_but_not_a_certain_overflow(free_gib, copy, kind, words):
    _, (shortage,) = place(home([pool(free_gib)], [pool(5)]), copy)

    assert (shortage.kind, words in shortage.text) == (kind, True)


def test_room_that_cannot_be_read_is_not_taken_for_enough():
    silence = TimedOut("GET storage", "no answer")

    copy, (shortage,) = place(home(silence, silence))

    assert (copy.storage, shortage.kind) == ("local-zfs", StepKind.RISK)


def test_replica_stays_where_it_is():
    replica = VmCopy(CopyKind.REPLICA, "pve1")

    assert place(home([pool(0)], [pool(290)]), replica) == (replica, [])


@pytest.mark.parametrize(("kind", "kept_gib"), [("lvmthin", 30), ("lvm", 0)])
def test_a_tenth_of_a_thin_storage_stays_free(kind, kept_gib):
    assert count_kept_bytes(home([], []), "pve1", pool(100, kind=kind)) == kept_gib * GIB


@pytest.mark.parametrize(
    ("storage", "volume", "is_certain"),
    [("local-zfs", "nas:backup/a.vma", True), ("local-zfs", "pbs:backup/vm/107/2037", False), ("gone", "nas:a", False)],
)
def test_chosen_backup_is_too_large_only_if_that_is_certain(storage, volume, is_certain):
    archive = VolumeRow(volume, "backup", 200 * GIB, 107)

    assert is_too_large(home([pool(100)], []), "pve1", storage, archive) is is_certain
