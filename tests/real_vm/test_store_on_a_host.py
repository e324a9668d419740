"""The script that makes a store and the writer of its archives, on real LVM, ZFS, XFS and systemd.

The tests share one host and run in this order. Add `-s` to see what the stores take in their pools.
"""

from __future__ import annotations

import os
import shlex
import sys
import time
from collections.abc import Callable, Iterator
from itertools import pairwise
from pathlib import Path

import pytest

from homelab.clients.proxmox import backup_store, nightly_unit
from homelab.model import MIB, StorageState
from pvelab.shell.command_line import Result
from real.container import call
from real_vm.host import Host

DISK_MIB = 128
SETTLE_TIMEOUT_S = 120


class Store:
    """A store on the host, which is handled with the commands that homelab sends and prints."""

    def __init__(self, host: Host, kind: str, settings: dict[str, str]) -> None:
        pool = StorageState(
            kind, kind, frozenset(), is_active=True, is_enabled=True, is_shared=False, free_bytes=0, host="pve1"
        )
        self.host, self.kind, self.model = host, kind, backup_store.Store(pool, settings)
        self.name, self.path, self.volume = self.model.name, self.model.path, self.model.volume
        self.device = f"/dev/zvol/{self.volume}" if self.model.is_zfs else f"/dev/{self.volume}"

    def create(self, size_mib: int = 1000) -> Result:
        return self.host.try_line(shlex.join(backup_store.format_creation(self.model, size_mib * MIB)))

    def attach(self) -> Result:
        return self.host.try_line(shlex.join(backup_store.format_attachment(self.model)))

    def format_backup(self, night: int, *, previous: int | None, min_free_bytes: int = 0) -> str:
        folder = f"{self.path}/dump"
        sharing = nightly_unit.Sharing("" if previous is None else str(previous), min_free_bytes)
        writer = shlex.join(nightly_unit.format_writer(f"{folder}/part", sharing))
        return f"{format_stream(night)} | {writer} && zstd -tq <{folder}/part && mv {folder}/part {folder}/{night}"

    def has_backup(self, night: int) -> bool:
        return (
            self.host.try_line(f"zstd -dc <{self.path}/dump/{night} | cmp - <({format_stream(night)})").exit_code == 0
        )

    def is_mounted(self) -> bool:
        return self.host.try_line(f"mountpoint {self.path}").exit_code == 0

    def read_df_mib(self, column: str) -> int:
        return int(self.host.run(f"df --block-size=1M --output={column} {self.path}").split()[-1])

    def read_pool_mib(self) -> float:
        """Return what the volume takes in its pool."""
        if self.kind == "zfspool":
            return int(self.host.run(f"zpool sync && zfs list -Hp -o used {self.volume}")) / MIB
        row = self.host.run(f"lvs --noheadings --units m --nosuffix -o lv_size,data_percent {self.volume}")
        size_mib, percent = map(float, row.split())
        return size_mib * percent / 100

    def list_snapshots(self) -> list[str]:
        return self.host.run(shlex.join(backup_store.format_snapshot_query(self.model))).split()

    def list_removal_lines(self) -> list[str]:
        """The last one erases the volume."""
        return backup_store.list_removal_lines(self.model)


def format_stream(night: int) -> str:
    return f"python3 /usr/lib/pvelab/vma_streams.py {DISK_MIB} {night}"


def say(text: str) -> None:
    sys.stdout.write(f"{text}\n")


def wait_until(is_done: Callable[[], bool]) -> float:
    """Return the seconds that it took."""
    began = time.monotonic()
    while not is_done():
        assert time.monotonic() - began < SETTLE_TIMEOUT_S
        time.sleep(1)
    return time.monotonic() - began


@pytest.fixture(scope="module")
def host() -> Iterator[Host]:
    cache = Path(os.environ["REAL_VM_DIRECTORY"])
    call("ip", "link", "set", "lo", "up")
    host = Host(cache / "host", cache / "run-host")
    try:
        host.start()
        host.run("vgcreate pve /dev/vdb && lvcreate --thin --size 800m --poolmetadatasize 16m pve/data")
        host.run("zpool create -o ashift=12 -O compression=on rpool /dev/vdc && zfs create rpool/data")
        yield host
    finally:
        host.cut_power()


@pytest.fixture(scope="module")
def stores(host: Host) -> list[Store]:
    return [
        Store(host, "lvmthin", {"vgname": "pve", "thinpool": "data"}),
        Store(host, "zfspool", {"pool": "rpool/data"}),
    ]


@pytest.fixture(params=[0, 1], ids=["lvmthin", "zfspool"])
def store(stores: list[Store], request: pytest.FixtureRequest) -> Store:
    return stores[request.param]


def test_run_after_a_kill_creates_a_private_and_sparse_store(store: Store) -> None:
    dying = 'unshare() { command unshare "$@"; kill -KILL $$; }; export -f unshare'
    killed = store.host.try_line(f"{dying}; {shlex.join(backup_store.format_creation(store.model, 1000 * MIB))}")
    assert killed.exit_code != 0
    assert (store.name in store.host.run("cat /etc/pve/storage.cfg"), store.is_mounted()) == (True, False)

    result = store.create()

    assert (result.exit_code, result.out, result.err) == (0, b"", b"")
    assert store.host.run(f"stat -c %a {store.path} {store.path}/dump").split() == ["700", "700"]
    assert "unfinished" not in store.host.run("lvs && zfs list")
    say(f"An empty store takes {store.read_df_mib('used')} MiB in df, and {store.read_pool_mib():.0f} in its pool.")
    assert store.read_pool_mib() < 80


def test_night_takes_only_what_has_changed(store: Store) -> None:
    sizes_mib = [store.read_pool_mib()]
    for night in range(3):
        store.host.run(store.format_backup(night, previous=night - 1))
        sizes_mib.append(store.read_pool_mib())

    first_mib, *later_mib = (after - before for before, after in pairwise(sizes_mib))
    say(f"The first night takes {first_mib:.1f} MiB of the pool, and a later one up to {max(later_mib):.1f}.")
    assert max(later_mib) < 0.03 * first_mib
    assert store.has_backup(2)


def test_writer_stops_at_its_limit_and_the_pool_gets_the_room_back(store: Store) -> None:
    before_mib = store.read_pool_mib()
    min_free_mib = store.read_df_mib("avail") - 60

    result = store.host.try_line(store.format_backup(3, previous=None, min_free_bytes=min_free_mib * MIB))

    assert (result.exit_code, nightly_unit.OVER_LIMIT in result.err.decode()) == (28, True)
    assert min_free_mib <= store.read_df_mib("avail") < min_free_mib + 10
    assert before_mib + 40 < store.read_pool_mib() < before_mib + 62

    store.host.run(f"rm {store.path}/dump/part")
    say(f"The pool settles within {wait_until(lambda: store.read_pool_mib() < before_mib + 3):.0f} s.")


def test_store_grows_but_never_shrinks(store: Store) -> None:
    before_mib = store.read_df_mib("size")

    assert [store.create(size_mib).exit_code for size_mib in (3001, 3001, 500)] == [0, 0, 0]

    assert 2000 <= store.read_df_mib("size") - before_mib <= 2004


def test_snapshot_is_found_and_does_not_disturb_the_store(store: Store) -> None:
    assert store.list_snapshots() == []
    if store.kind == "zfspool":
        assert store.host.run(f"zfs get -Ho value com.sun:auto-snapshot {store.volume}") == "false"
        store.host.run("zfs snapshot -r rpool@daily")
    else:
        store.host.run(f"lvcreate --snapshot --name daily {store.volume}")

    assert store.create().exit_code == 0
    store.host.run(store.format_backup(3, previous=2))

    (line,) = backup_store.list_snapshot_removal_lines(store.model, store.list_snapshots())
    store.host.run(line)
    assert (store.list_snapshots(), store.has_backup(3)) == ([], True)


def test_stores_are_mounted_after_a_reboot(host: Host, stores: list[Store]) -> None:
    host.reboot()

    for store in stores:
        wait_until(store.is_mounted)
        assert store.has_backup(3)


def test_power_cut_during_a_backup_damages_no_archive(host: Host, stores: list[Store]) -> None:
    for store in stores:
        slow_backup = store.format_backup(50, previous=3).replace(" | ", " | (head -c 100M; sleep 900) | ", 1)
        host.run(f"({slow_backup}) &>/dev/null &")
    for store in stores:
        is_large = f"test $(stat -c %s {store.path}/dump/part) -gt {30 * MIB}"
        wait_until(lambda line=is_large: host.try_line(line).exit_code == 0)

    host.cut_power()
    host.start()

    for store in stores:
        wait_until(store.is_mounted)
        assert host.run(f"ls {store.path}/dump").split() == ["0", "1", "2", "3", "part"]
        host.run(store.format_backup(4, previous=3))
        assert [store.has_backup(night) for night in (0, 3, 4)] == [True, True, True]
        host.run(f"systemctl stop {store.path} && xfs_repair -n {store.device}")
        assert store.create().exit_code == 0


def test_backup_fails_in_a_full_pool_and_works_once_there_is_room(store: Store) -> None:
    host = store.host
    if store.kind == "zfspool":
        free_mib = int(host.run("zfs list -Hp -o available rpool")) // MIB
        host.run(f"zfs create -o reservation={free_mib - 40}M rpool/data/guest")
    else:
        free_mib = int(800 - store.read_pool_mib())
        host.run("lvcreate --thin --virtualsize 1g --name guest pve/data")
        host.run(f"dd if=/dev/zero of=/dev/pve/guest bs=1M count={free_mib - 40} oflag=direct")

    result = host.try_line(store.format_backup(5, previous=None))

    assert (result.exit_code, b"No space left on device" in result.err) == (28, True)
    host.run("zfs destroy rpool/data/guest" if store.kind == "zfspool" else "lvremove -y pve/guest")
    assert store.create().exit_code == 0
    host.run(store.format_backup(5, previous=4))
    assert [store.has_backup(night) for night in (0, 5)] == [True, True]


def test_store_that_xfs_has_shut_down_is_mounted_again(store: Store) -> None:
    store.host.run(f"xfs_io -x -c 'shutdown -f' {store.path} && ! ls {store.path}")

    assert store.create().exit_code == 0

    assert "5" in store.host.run(f"ls {store.path}/dump").split()


def test_free_blocks_that_the_pool_has_missed_are_returned(store: Store) -> None:
    before_mib = store.read_pool_mib()
    store.host.run(f"systemctl stop {store.path} && mount {store.device} /opt")
    store.host.run("dd if=/dev/urandom of=/opt/file bs=1M count=20 conv=fsync && rm /opt/file && umount /opt")
    assert store.read_pool_mib() > before_mib + 10

    assert store.create().exit_code == 0

    say(f"The pool settles within {wait_until(lambda: store.read_pool_mib() < before_mib + 3):.0f} s of the script.")


def test_removed_storage_comes_back_only_by_attaching(store: Store) -> None:
    store.host.run(" && ".join(store.list_removal_lines()[:-1]))

    assert (store.create().exit_code, store.is_mounted()) == (3, False)
    assert store.attach().exit_code == 0

    assert store.name in store.host.run("cat /etc/pve/storage.cfg")
    assert store.has_backup(5)


def test_damaged_volume_is_not_formatted_and_can_be_repaired(store: Store) -> None:
    store.host.run(f"systemctl stop {store.path} && dd if=/dev/zero of={store.device} bs=512 count=1 conv=fsync")

    result = store.create()

    assert (result.exit_code, result.err.count(b"\n"), b"cannot be mounted" in result.err) == (1, 1, True)
    store.host.run(f"xfs_repair {store.device}")
    assert store.create().exit_code == 0
    assert store.has_backup(5)


def test_host_boots_without_the_volumes(host: Host, stores: list[Store]) -> None:
    for store in stores:
        host.run(f"systemctl stop {store.path} && {store.list_removal_lines()[-1]}")

    host.reboot()

    assert host.run("systemctl is-system-running") == "running"
    assert "homelab" not in host.run("journalctl --boot --identifier systemd")
    assert [store.attach().exit_code for store in stores] == [4, 4]


def test_removal_leaves_nothing_behind(store: Store) -> None:
    assert store.create().exit_code == 0

    store.host.run(" && ".join(store.list_removal_lines()))

    left = store.host.run("cat /etc/pve/storage.cfg /proc/mounts && find /etc/systemd && lvs && zfs list")
    assert store.kind not in left
    assert store.volume.split("/")[-1] not in left.split()
