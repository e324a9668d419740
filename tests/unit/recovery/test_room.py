"""Where a backup is restored, and what is said if it fits nowhere."""

import gzip
import shlex
import subprocess
from unittest.mock import Mock

import pytest

from homelab.clients.proxmox.client import Proxmox
from homelab.errors import TimedOut
from homelab.model import GIB, ClusterStatus, ProxmoxHost, VolumeRow
from homelab.model.recovery_step import StepKind
from homelab.recovery.archive_streams import ArchiveStream, count_unpacked_bytes
from homelab.recovery.room import count_kept_bytes, is_too_large, place_backups
from homelab.recovery.surviving_copies import CopyKind, VmCopy
from homelab.volume_backups.archive_reader import ArchiveReader
from support.fake_shell import FakeShell, done
from unit.backup_home import LOCAL_LVM
from unit.builders import HOST, STORAGE, config, node_config, vm
from unit.contexts import context
from unit.store_home import STORE, StoreHome

BLOCKS = [node_config(number) for number in (1, 2, 3, 4)]
NAME = "k3s-vm-pve3"
SAVED = vm({"scsi0": "local-zfs:vm-107-disk-0,size=200G", "scsi1": "hdd:vm-107-disk-1,size=4T,backup=0"}).config
ARCHIVE = VmCopy(CopyKind.BACKUP, "pve1", volume="local:backup/a.vma.zst", config=SAVED, size_bytes=100 * GIB)
"""It has 118 GiB when unpacked, so a pool of 300 GiB needs 148 GiB free."""
COUNTED = done(f"Welcome to pve1\n{118 * GIB}\n")
NAS = STORAGE._replace(name="nas", kind="nfs", content=frozenset({"backup"}), is_shared=True)


def pool(free_gib, name=STORAGE.name, **changes):
    return STORAGE._replace(name=name, free_bytes=free_gib * GIB, total_bytes=300 * GIB, **changes)


def home(first, second, counted=COUNTED):
    """Return the context of two hosts with these storages, or with an error in their place."""

    def list_storages(host):
        storages = {"pve1": first, "pve2": second}[host]
        if isinstance(storages, Exception):
            raise storages
        return storages

    pve = Mock(Proxmox, **{"storages.side_effect": list_storages, "host.return_value": HOST})
    pve.links = dict.fromkeys(("pve1", "pve2"))
    pve.storage_content.return_value = []
    pve.root.return_value = FakeShell(lambda *_: counted)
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


def test_archive_is_not_read_if_its_disks_would_fit_when_full():
    run = home([pool(230)], [])

    assert (place(run)[1], run.pve.root.called) == ([], False)


def test_small_archive_of_logs_goes_where_they_fit_and_is_read_once_on_its_own_host():
    run = home([pool(140), pool(100, "other")], [pool(150)])

    copy, shortages = place(run, ARCHIVE._replace(size_bytes=GIB))

    assert (copy.host, shortages) == ("pve2", [])
    run.pve.root.assert_called_once_with("pve1")
    assert run.pve.root.return_value.commands == ["bash -o pipefail -c 'zstd -dc /var/lib/vz/dump/a.vma.zst | wc -c'"]


def test_archive_that_cannot_be_counted_may_fill_its_disks():
    run = home([pool(229)], [], counted=done("4096\n", "zstd: data corruption detected", exit_code=1))

    _, (shortage,) = place(run)

    assert (shortage.kind, "may take 200 GiB" in shortage.text) == (StepKind.RISK, True)


@pytest.mark.parametrize(("cut_bytes", "expected"), [(0, 100_000), (20, None)], ids=["whole", "cut off"])
def test_real_shell_counts_an_archive_with_an_odd_name_unless_it_is_damaged(tmp_path, cut_bytes, expected):
    def run_here(line, _input):
        result = subprocess.run(shlex.split(line), capture_output=True, text=True, check=False, cwd=tmp_path)
        return done(result.stdout, result.stderr, result.returncode)

    name = 'it\'s $(a) `b` "c"; *.vma.gz'
    packed = gzip.compress(b"log\n" * 25_000)
    (tmp_path / "dump").mkdir()
    (tmp_path / "dump" / name).write_bytes(packed[: len(packed) - cut_bytes])
    run = home([], [])
    run.pve.storage_settings.return_value = [{"storage": "local", "path": str(tmp_path)}]
    run.pve.root.return_value = FakeShell(run_here)

    assert count_unpacked_bytes(ArchiveReader(run), "pve1", f"local:backup/{name}") == expected


def test_uncompressed_archive_takes_its_own_size():
    run = home([pool(130)], [])

    assert (place(run, ARCHIVE._replace(volume="local:backup/a.vma"))[1], run.pve.root.called) == ([], False)


@pytest.mark.parametrize(("free_gib", "shortage_count"), [(12, 1), (13, 0)])
def test_small_pool_keeps_room_for_a_new_os_disk(free_gib, shortage_count):
    copy = ARCHIVE._replace(volume="local:backup/a.vma", size_bytes=5 * GIB)

    assert len(place(home([pool(free_gib)._replace(total_bytes=20 * GIB)], []), copy)[1]) == shortage_count


def test_disks_of_unknown_size_are_not_taken_to_fit():
    assert len(place(home([pool(147)], []), ARCHIVE._replace(config=None))[1]) == 1


def test_first_backup_is_counted_too_once_a_second_one_needs_the_room_of_its_empty_blocks():
    backups = {NAME: ARCHIVE._replace(volume="local:backup/b.vma.zst"), "k3s-vm-pve4": ARCHIVE}

    assert place_backups(home([pool(266)], []), BLOCKS, backups)[1] == []
    assert len(place_backups(home([pool(265)], []), BLOCKS, backups)[1]) == 1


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
    assert count_kept_bytes(ArchiveReader(home([], [])), "pve1", pool(100, kind=kind)) == kept_gib * GIB


@pytest.mark.parametrize(("host", "kept_gib"), [("pve1", 50), ("pve2", 40)], ids=["its host", "another host"])
def test_an_eighth_of_a_pool_with_a_store_stays_free(tmp_path, host, kept_gib):
    with_store = StoreHome(tmp_path, hosts=("pve1", "pve2"))
    with_store.add_store(75)
    with_store.save(99, STORE)

    assert count_kept_bytes(ArchiveReader(with_store.open()), host, LOCAL_LVM) == kept_gib * GIB


@pytest.mark.parametrize(
    ("storage", "volume", "is_certain"),
    [("local-zfs", "nas:backup/a.vma", True), ("local-zfs", "pbs:backup/vm/107/2037", False), ("gone", "nas:a", False)],
)
def test_chosen_backup_is_too_large_only_if_that_is_certain(storage, volume, is_certain):
    archive = VolumeRow(volume, "backup", 200 * GIB, 107)

    assert is_too_large(home([pool(100)], []), "pve1", storage, archive) is is_certain


@pytest.mark.parametrize(("free_gib", "is_refused"), [(147, True), (148, False)])
def test_chosen_backup_is_judged_by_its_unpacked_size(free_gib, is_refused):
    archive = VolumeRow("local:backup/a.vma.zst", "backup", GIB, 107)._replace(host="pve1")

    assert is_too_large(home([pool(free_gib)], []), "pve1", "local-zfs", archive) is is_refused
