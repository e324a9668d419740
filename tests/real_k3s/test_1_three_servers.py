"""A cluster of three servers. The diary's volume is on the third, and its reader on the first."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from real_k3s.cluster import FIRST, SECOND, THIRD
from real_k3s.upgrades import patch_and_roll_back

SERVERS = (FIRST, SECOND, THIRD)


def test_volume_survives_the_rebuild_of_its_stopped_server(three_servers, diary):
    lines, old_os = diary.read(), three_servers.os_disk(THIRD)
    three_servers.qm("stop", THIRD)

    rebuilt = three_servers.run(three_servers.lab.python("-m", "homelab.main"), "python -m homelab.main")

    assert rebuilt.exit_code == 0, rebuilt.text
    assert three_servers.os_disk(THIRD) != old_os
    assert three_servers.ready_nodes() == set(SERVERS)
    assert diary.continues(lines)


def test_guest_cannot_change_the_machine(three_servers):
    """Nothing of the machine is touched. The filter that refuses the guest's own domain name refuses all but net/."""
    cluster = three_servers
    own_proc = "unshare --mount --uts sh -c 'mount -t proc proc /mnt; /bin/echo x >/mnt/sys/kernel/domainname' 2>&1"
    assert "Operation not permitted" in cluster.shell(THIRD, f"{own_proc} || true")
    assert cluster.shell(THIRD, "cat /proc/sys/kernel/panic") == "10"  # from the kubelet
    assert cluster.shell(THIRD, "findmnt -no FSTYPE /proc/sys/kernel/panic") == "tmpfs"
    own = "-path /sys/fs/cgroup -o -path /sys/devices/virtual/net -o -path /sys/devices/virtual/mem/null"
    assert cluster.shell(THIRD, f"find /sys '(' {own} ')' -prune -o -type f -writable -print") == ""
    disk = Path("/").stat().st_dev
    node = f"mknod /dev/outside b {os.major(disk)} {os.minor(disk)}"
    assert (
        cluster.shell(THIRD, f"{node}; find /dev/outside -readable -print -o -writable -print; rm /dev/outside") == ""
    )
    capabilities = cluster.shell(THIRD, "grep CapBnd /proc/$(systemctl show -p MainPID --value k3s)/status").split()[1]
    sys_module, sys_time = 1 << 16, 1 << 25
    assert int(capabilities, 16) & (sys_module | sys_time) == 0


def test_wrong_flag_is_named_and_rolled_back(three_servers):
    run = three_servers.homelab("K3S_SERVER_ARGS=--kube-apiserver-arg=event-tll=2h", "--yes")

    assert run.exit_code == 3, run.text
    assert "unknown flag: --event-tll" in run.text
    assert "k3s[" in three_servers.follow(run, "journalctl").text
    assert not any("event-tll" in three_servers.shell(name, "grep -r '' /etc/rancher/k3s") for name in SERVERS)


def test_stopped_server_stays_off_until_it_is_started(three_servers, diary):
    lines, its_os = diary.read(), three_servers.os_disk(THIRD)

    three_servers.succeeds("stop", THIRD, "--yes")
    three_servers.succeeds()
    assert "stopped" in three_servers.qm("status", THIRD)
    three_servers.succeeds("start", THIRD)

    assert three_servers.os_disk(THIRD) == its_os
    assert diary.continues(lines)


def test_all_servers_are_started_and_not_rebuilt_after_a_power_cut(three_servers, diary):
    lines, systems = diary.read(), list(map(three_servers.os_disk, SERVERS))
    three_servers.power_off(*SERVERS)

    three_servers.succeeds("VM_START_TIMEOUT=600")  # the three servers start at once, on the cores of one machine

    assert list(map(three_servers.os_disk, SERVERS)) == systems
    assert diary.continues(lines)


def test_server_whose_etcd_directory_was_deleted_joins_again(three_servers):
    three_servers.shell(
        SECOND, "systemctl stop k3s; rm -r /var/lib/rancher/k3s/server/db; systemctl start --no-block k3s"
    )
    three_servers.mark("while-it-was-gone")
    three_servers.wait_until(lambda: SECOND not in three_servers.ready_nodes())

    three_servers.succeeds()

    assert "while-it-was-gone" in three_servers.shell(SECOND, "k3s kubectl get configmaps")


@pytest.mark.parametrize("steps", [["rebuild"], ["delete node", "data-disk"]], ids=["rebuilt", "kept"])
def test_server_that_was_started_from_a_snapshot_is_repaired_by_the_printed_steps(three_servers, steps):
    mark = f"after-the-snapshot-with-{len(steps)}-steps"
    three_servers.qm("snapshot", SECOND, "earlier")
    three_servers.mark(mark)
    three_servers.qm("rollback", SECOND, "earlier")
    three_servers.qm("delsnapshot", SECOND, "earlier")
    three_servers.qm("start", SECOND)
    three_servers.wait_until(lambda: b"panic" in three_servers.lab.container(SECOND).run("journalctl -b -u k3s").out)

    status = three_servers.homelab("status")
    assert "Do not start" not in status.text
    for words in steps:
        step = three_servers.follow(status, words)
        assert step.exit_code == 0, step.text

    assert mark in three_servers.shell(SECOND, "k3s kubectl get configmaps")


def test_cluster_continues_from_one_server_after_all_were_rolled_back(three_servers, diary):
    three_servers.mark("before-the-snapshots")
    lines = diary.read()
    for name in SERVERS:
        three_servers.qm("snapshot", name, "together")
    three_servers.mark("after-the-snapshots")
    for name in SERVERS:
        three_servers.qm("rollback", name, "together")
        three_servers.qm("delsnapshot", name, "together")

    three_servers.succeeds("restore", "--rollback", "--from-server", "--yes")

    assert three_servers.marks() & {"before-the-snapshots", "after-the-snapshots"} == {"before-the-snapshots"}
    assert diary.continues(lines)


def test_kubectl_works_again_after_the_holder_of_the_virtual_ip_lost_power(three_servers):
    address = three_servers.lab.network.virtual
    three_servers.configure(K3S_VIP=address)
    three_servers.succeeds("--yes")
    holder = three_servers.find_holder()
    kubectl = three_servers.lab.as_user(
        ["sh", "-c", "kubectl --kubeconfig ~/kubeconfig --request-timeout 5s get nodes"]
    )

    three_servers.power_off(holder)

    three_servers.wait_until(lambda: three_servers.run(kubectl, "kubectl get nodes").exit_code == 0)
    assert f"https://{address}:" in Path(kubectl.env["HOME"], "kubeconfig").read_text()
    three_servers.succeeds("start", holder)


def test_patch_upgrade_of_three_servers_is_rolled_back(three_servers, diary):
    patch_and_roll_back(three_servers, diary)


@pytest.mark.ends_cluster
def test_deleted_server_leaves_etcd_and_destroy_removes_the_rest(three_servers):
    assert three_servers.homelab("delete-vm", THIRD, "--yes").exit_code == 1  # it has the diary's volume
    three_servers.succeeds("delete-vm", THIRD, "--yes", "--allow-data-loss", THIRD)
    three_servers.configure(NODE_ENABLED_3="0")

    assert {node["metadata"]["name"] for node in three_servers.get("nodes")["items"]} == {FIRST, SECOND}
    assert "member without" not in three_servers.homelab("status").text
    three_servers.mark("with-two-members")

    three_servers.succeeds("destroy", "--yes", "pve1")

    assert three_servers.lab.snapshot()["vms"] == {}
