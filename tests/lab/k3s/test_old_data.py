"""A k3s server starts with an older copy of its data: a snapshot, a backup or a file was brought back."""

from __future__ import annotations

import json
import re
from collections.abc import Callable

import pytest

from lab.faults.test_guest_faults import passes
from lab.k3s.test_k3s_servers import k3s, voters
from pvelab.lab import Lab

FIRST, SECOND, THIRD = "k3s-vm-pve1", "k3s-vm-pve2", "k3s-vm-pve3"
ETCD, SQLITE = (f"/var/lib/rancher/k3s/server/db/{path}" for path in ("etcd/member/snap/db", "state.db"))
WAL = ETCD.replace("snap/db", "wal/0000000000000000-0000000000000000.wal")


def make(lab: Lab, name: str, machine: str = FIRST) -> None:
    """Write an object that the cluster acknowledges."""
    text = json.dumps({"kind": "ConfigMap", "metadata": {"name": name, "namespace": "default"}})
    lab.shell(machine, f"echo '{text}' > /tmp/made.json; kubectl create -f /tmp/made.json")


def made(lab: Lab, machine: str = FIRST) -> list[str]:
    return lab.shell(machine, "kubectl get configmaps -n default -o name").split()


def save(lab: Lab, way: str, vm: str) -> None:
    node, vmid = vm.removeprefix("k3s-vm-"), 99 + int(vm[-1])
    lab.shell(node, f"qm snapshot {vmid} safe" if way == "snapshot" else f"vzdump {vmid}")


def bring_back(lab: Lab, way: str, vm: str, target: str = "") -> None:
    node, vmid = vm.removeprefix("k3s-vm-"), 99 + int(vm[-1])
    if way == "snapshot":
        lab.shell(node, f"qm rollback {vmid} safe")
    else:
        archive = lab.shell(node, "ls /var/lib/vz/dump").strip()
        lab.shell(node, f"qm stop {vmid}; qmrestore local:backup/{archive} {target or f'{vmid} --force'}")


def switch_on(lab: Lab, vm: str) -> None:
    lab.shell(vm.removeprefix("k3s-vm-"), f"qm start {99 + int(vm[-1])}")
    passes(lab, 120)


def read_hash(lab: Lab, vm: str, revision: int) -> str:
    request = f"-X GET -d '{json.dumps({'revision': revision})}' https://127.0.0.1:2380/members/hashkv"
    return lab.shell(vm, f"curl -s --http1.1 --cacert ca --cert crt --key key {request}")


def all_ready(lab: Lab) -> bool:
    return all(node["ready"] for node in k3s(lab)["nodes"].values())


@pytest.mark.parametrize("way", ["snapshot", "backup"])
def test_one_of_three_servers_with_old_data_panics_while_the_others_run(lab: Lab, way: str) -> None:
    lab.reset("self-founded")
    make(lab, "early")
    save(lab, way, SECOND)
    make(lab, "late")

    bring_back(lab, way, SECOND)
    switch_on(lab, SECOND)

    assert made(lab) == ["configmap/early", "configmap/late"] and k3s(lab)["lost_writes"] == []
    assert voters(lab) == [FIRST, SECOND, THIRD] and not all_ready(lab)
    assert "panic: tocommit(" in lab.shell(SECOND, "journalctl -u k3s -o cat --no-pager")


def test_old_copy_and_a_member_that_was_behind_lose_writes_and_the_third_diverges(lab: Lab) -> None:
    lab.reset("self-founded")
    lab.shell(SECOND, f"cp {ETCD} /root/db")
    lab.shell(FIRST, "systemctl stop k3s")
    for number in range(20):
        make(lab, f"write-{number}", THIRD)
    lab.shell(THIRD, "systemctl stop k3s")
    lab.shell(SECOND, f"systemctl stop k3s && mv /root/db {ETCD}")
    for name in (SECOND, FIRST, THIRD):
        lab.shell(name, "systemctl start --no-block k3s")
        passes(lab, 30)

    assert (made(lab), k3s(lab)["diverged"], all_ready(lab)) == ([], [THIRD], True)
    assert sum("/write-" in name for name in k3s(lab)["lost_writes"]) == 20
    assert read_hash(lab, FIRST, 9) == read_hash(lab, SECOND, 9) != read_hash(lab, THIRD, 9)
    assert "future revision" in read_hash(lab, FIRST, 10**9)


@pytest.mark.parametrize(("are_off", "diverged"), [(True, []), (False, [THIRD])], ids=["all-off", "nightly"])
def test_copies_of_all_servers_agree_only_if_all_were_off(lab: Lab, are_off: bool, diverged: list[str]) -> None:
    lab.reset("self-founded")
    for name in (FIRST, SECOND, THIRD) if are_off else ():
        lab.shell(name, "systemctl stop k3s")
    for name in (FIRST, SECOND, THIRD):
        save(lab, "snapshot", name)
        if not are_off:
            make(lab, f"after-{name}")
    for name in (FIRST, SECOND, THIRD):
        lab.shell(name, "systemctl start --no-block k3s")
    passes(lab, 60)
    make(lab, "late")
    for name in (FIRST, SECOND, THIRD):
        bring_back(lab, "snapshot", name)
    for name in (FIRST, SECOND, THIRD):
        switch_on(lab, name)

    assert (k3s(lab)["diverged"], all_ready(lab), "configmap/late" in made(lab)) == (diverged, True, False)


@pytest.mark.parametrize(
    ("path", "damage", "message"),
    [
        (ETCD, lambda _: b"other", "panic: failed to open database"),
        (WAL, lambda _: b"other", "panic: cannot use none as id"),
        (ETCD, lambda pages: pages[:100], "fatal error: fault\n.signal SIGBUS"),
        (ETCD, lambda pages: pages[:60].ljust(len(pages), b"\0"), "level=fatal .* Page expected"),
        (ETCD, lambda _: b"", "level=fatal .* failed to read consistent index"),
        (ETCD, None, "level=fatal .* failed to stat MVCC KV store backend path"),
        (WAL, lambda records: records + b"torn", "level=fatal .* walpb: crc mismatch"),
    ],
    ids=["other database", "other log", "cut short", "zeroed pages", "empty", "missing", "torn record"],
)
def test_member_with_a_damaged_file_exits(
    lab: Lab, path: str, damage: Callable[[bytes], bytes] | None, message: str
) -> None:
    async def edit(admin):
        files = admin.site.machine(THIRD).files
        files.write(path, damage(files.read(path)))

    lab.reset("self-founded")
    lab.shell(THIRD, "systemctl stop k3s")
    if damage:
        lab.as_admin(edit)
    else:
        lab.shell(THIRD, f"rm {path}")
    lab.shell(THIRD, "systemctl start --no-block k3s")
    passes(lab, 60)
    assert re.search(message, lab.shell(THIRD, "journalctl -u k3s -o cat --no-pager")) and not all_ready(lab)


def test_server_with_a_tombstone_founds_an_empty_cluster_if_its_server_is_off(lab: Lab) -> None:
    lab.reset("self-founded")
    make(lab, "early")
    lab.shell(FIRST, "systemctl stop k3s")
    lab.shell(THIRD, f"touch {ETCD.replace('member/snap/db', 'tombstone')}; systemctl restart --no-block k3s")
    passes(lab, 60)
    assert (made(lab, THIRD), len(lab.snapshot()["k3s"])) == ([], 2)


def test_reset_of_a_server_with_old_data_has_the_old_state_and_nothing_counts_as_lost(lab: Lab) -> None:
    lab.reset("fresh", servers=3)
    lab.shell("k3s-server", f"cp {ETCD} /root/db")
    make(lab, "late", "k3s-server")
    for name in ("k3s-server2", "k3s-server3", "k3s-server"):
        lab.shell(name, "systemctl stop k3s")
    lab.shell("k3s-server", f"mv /root/db {ETCD} && k3s server --cluster-reset && systemctl start k3s")
    passes(lab, 60)
    assert made(lab, "k3s-server") == [] and k3s(lab)["lost_writes"] == []
    assert "NotAMember" in lab.shell("k3s-server", "kubectl get node k3s-server2 -o json")


@pytest.mark.parametrize("way", ["snapshot", "backup"])
def test_only_server_with_old_data_has_the_old_state_and_nothing_counts_as_lost(lab: Lab, way: str) -> None:
    lab.reset("self-founded", servers=1)
    make(lab, "early")
    save(lab, way, FIRST)
    make(lab, "late")
    bring_back(lab, way, FIRST)
    switch_on(lab, FIRST)
    assert made(lab) == ["configmap/early"]
    assert k3s(lab)["lost_writes"] == []
    assert set(k3s(lab)["nodes"]) == {FIRST, SECOND, THIRD} and all_ready(lab)


def test_sqlite_has_the_old_state_too(lab: Lab) -> None:
    lab.reset("fresh", datastore="sqlite")
    lab.shell("k3s-server", f"cp {SQLITE} /root/db")
    make(lab, "late", "k3s-server")
    lab.shell("k3s-server", f"systemctl stop k3s && mv /root/db {SQLITE} && systemctl start k3s")
    passes(lab, 60)
    assert made(lab, "k3s-server") == [] and all_ready(lab)


def test_servers_that_were_off_or_cut_off_lose_nothing(lab: Lab) -> None:
    lab.reset("self-founded")
    lab.shell("pve2", "qm stop 101")
    make(lab, "while-off")
    switch_on(lab, SECOND)
    lab.shell("pve2", "qm suspend 101")
    make(lab, "while-paused")
    lab.shell("pve2", "qm resume 101")
    lab.shell(THIRD, "systemctl restart k3s")
    passes(lab, 60)
    assert made(lab) == ["configmap/while-off", "configmap/while-paused"]
    assert k3s(lab)["lost_writes"] == [] and all_ready(lab)


def test_old_data_of_a_member_that_was_removed_are_set_aside_and_nothing_is_lost(lab: Lab) -> None:
    lab.reset("self-founded")
    save(lab, "backup", SECOND)
    lab.shell("pve2", "qm stop 101")
    lab.shell(FIRST, f"kubectl delete node {SECOND}")
    make(lab, "late")
    bring_back(lab, "backup", SECOND)
    switch_on(lab, SECOND)
    assert voters(lab) == [FIRST, THIRD]

    lab.shell(SECOND, "systemctl restart k3s")
    passes(lab, 60)

    assert set(voters(lab)) == {FIRST, SECOND, THIRD}
    assert made(lab) == ["configmap/late"] and k3s(lab)["lost_writes"] == []


def test_old_data_in_another_vm_belong_to_no_member_and_nothing_is_lost(lab: Lab) -> None:
    lab.reset("self-founded")
    save(lab, "backup", SECOND)
    make(lab, "late")
    bring_back(lab, "backup", SECOND, target="200 --unique")
    lab.shell("pve2", "qm start 200")
    passes(lab, 120)
    assert made(lab) == ["configmap/late"] and k3s(lab)["lost_writes"] == []
    switch_on(lab, SECOND)
    assert voters(lab) == [FIRST, SECOND, THIRD] and k3s(lab)["lost_writes"] == []
