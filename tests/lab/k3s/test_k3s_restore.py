"""After its VMs are lost, a cluster is restored on a new machine from an etcd snapshot or a copy of SQLite."""

from __future__ import annotations

import hashlib
import json
import shlex

import pytest
import requests

from lab.faults.test_guest_faults import passes
from lab.k3s.test_k3s_reset import CONFIG, FIRST, SECOND, THIRD, is_ready, said
from lab.k3s.test_k3s_servers import k3s, voters
from lab.k3s.test_old_data import made, make
from lab.lab_clients import version
from pvelab.catalogue import UnknownChoice
from pvelab.guest.python import COPY_DATABASE
from pvelab.k3s.release import k3s_binary
from pvelab.lab import Lab
from support.scenarios.releases import NEXT_RELEASE

OUTSIDE = "k3s-server"
DATA = "/var/lib/rancher/k3s"
TOKEN, SNAPSHOTS = f"{DATA}/server/token", f"{DATA}/server/db/snapshots"
VOLUME = f"{DATA}/storage/pvc-web-0-data"
RESTORE = "timeout 900 k3s server --cluster-reset --cluster-reset-restore-path=/root/saved"
WITH_TOKEN = f"{RESTORE} --token-file=/root/token"
WIPE = f"systemctl stop k3s k3s-agent; rm -rf {DATA}/server {DATA}/agent {DATA}/storage /etc/rancher/node"
PUT_TOKEN = f"mkdir -p {DATA}/server/db; cp /root/token {TOKEN}"


def content(lab: Lab, machine: str, path: str) -> bytes:
    async def read(admin):
        return admin.site.machine(machine).files.read(path)

    return lab.as_admin(read)


def put(lab: Lab, machine: str, path: str, data: bytes) -> None:
    async def write(admin):
        admin.site.machine(machine).files.write(path, data)

    lab.as_admin(write)


def save_and_wipe(lab: Lab, machine: str = OUTSIDE) -> None:
    """Wipe the machine, except for the snapshot and the token in /root."""
    make(lab, "early", machine)
    lab.shell(machine, "k3s etcd-snapshot save")
    name = lab.shell(machine, f"ls {SNAPSHOTS}").strip()
    lab.shell(machine, f"cp {SNAPSHOTS}/{name} /root/saved; cp {TOKEN} /root/token")
    make(lab, "late", machine)
    lab.shell(machine, f"{WIPE}; {PUT_TOKEN}")


def phase(lab: Lab, machine: str = OUTSIDE) -> str:
    return json.loads(lab.shell(machine, "kubectl get pod web-0 -o json"))["status"]["phase"]


def test_snapshots_end_in_their_checksum_and_are_listed_and_deleted(lab: Lab) -> None:
    lab.shell(OUTSIDE, "k3s etcd-snapshot save --name mine")
    (listed,) = json.loads(lab.shell(OUTSIDE, "k3s etcd-snapshot list -o json"))["items"]
    name, saved = listed["spec"]["snapshotName"], content(lab, OUTSIDE, listed["spec"]["location"][len("file://") :])
    assert len(saved) % 512 == 32 and hashlib.sha256(saved[:-32]).digest() == saved[-32:]
    assert f"Snapshot {name} deleted." in said(lab, OUTSIDE, f"k3s etcd-snapshot delete {name}")
    assert said(lab, OUTSIDE, f"k3s etcd-snapshot delete {name}").endswith('not found."\n0\n')
    assert lab.shell(OUTSIDE, "k3s etcd-snapshot ls").split() == ["Name", "Location", "Size", "Created"]
    assert '"etcd-version":"3.6.12"' in lab.shell(OUTSIDE, "journalctl -u k3s -o cat --no-pager")


def test_each_failure_of_a_restore_can_be_put_right_in_place(lab: Lab) -> None:
    save_and_wipe(lab)
    whole = content(lab, OUTSIDE, "/root/saved")

    without = said(lab, OUTSIDE, RESTORE)
    assert "panic: bootstrap data already found and encrypted with different token" in without
    assert without.endswith("\n2\n") and content(lab, OUTSIDE, TOKEN) != content(lab, OUTSIDE, "/root/token")
    assert said(lab, OUTSIDE, f"{RESTORE} --token=wrong").endswith("\n2\n")
    assert 'please pass --token to complete the restoration"\n1\n' in said(lab, OUTSIDE, f"rm {TOKEN}; {WITH_TOKEN}")
    lab.shell(OUTSIDE, PUT_TOKEN)
    assert "remove server from configuration" in said(lab, OUTSIDE, f"{WITH_TOKEN} --server=https://127.0.0.1:6443")
    put(lab, OUTSIDE, "/root/saved", whole[:-100])
    assert 'snapshot missing hash but --skip-hash-check=false"\n1\n' in said(lab, OUTSIDE, WITH_TOKEN)
    put(lab, OUTSIDE, "/root/saved", whole)
    for _ in range(2):
        assert "restart without --cluster-reset flag" in lab.shell(OUTSIDE, f"{WITH_TOKEN} 2>&1")

    lab.shell(OUTSIDE, "systemctl start k3s")
    assert made(lab, OUTSIDE) == ["configmap/early"] and voters(lab) == [OUTSIDE]


def test_second_restore_hangs_with_the_certificate_of_the_first_and_without_its_flag(lab: Lab) -> None:
    save_and_wipe(lab)
    lab.shell(OUTSIDE, f"{WITH_TOKEN} && mv {DATA}/server/db /root/db")
    assert said(lab, OUTSIDE, WITH_TOKEN).endswith("\n124\n")
    assert said(lab, OUTSIDE, f"rm {DATA}/server/tls/dynamic-cert.json; {WITH_TOKEN}").endswith("\n0\n")


def test_restore_at_another_address_hangs(lab: Lab) -> None:
    save_and_wipe(lab)
    lab.fault("new-address", machine=OUTSIDE)
    lab.shell(OUTSIDE, f"{WIPE}; {PUT_TOKEN}")
    assert said(lab, OUTSIDE, WITH_TOKEN).endswith("\n124\n")


def test_another_minor_version_of_etcd_does_not_start_after_a_restore(lab: Lab) -> None:
    save_and_wipe(lab)
    put(lab, OUTSIDE, "/usr/local/bin/k3s", k3s_binary(NEXT_RELEASE))
    lab.shell(OUTSIDE, f"{WITH_TOKEN} && systemctl start --no-block k3s")
    passes(lab, 60)
    assert "connection refused" in said(lab, OUTSIDE, "k3s token list")


def test_restored_nodes_are_ready_until_they_time_out_and_an_agent_needs_its_secret_deleted(lab: Lab) -> None:
    lab.reset("self-founded", servers=2)
    save_and_wipe(lab, FIRST)
    lab.shell(SECOND, "systemctl stop k3s")
    lab.shell(THIRD, WIPE)

    lab.shell(FIRST, f"{WITH_TOKEN} && systemctl start k3s")
    assert is_ready(lab, SECOND) and is_ready(lab, THIRD)
    lab.shell(SECOND, "systemctl start --no-block k3s")
    lab.shell(THIRD, f"echo token: {content(lab, FIRST, TOKEN).decode().strip()} >> {CONFIG}")
    lab.shell(THIRD, "systemctl start --no-block k3s-agent")
    passes(lab, 60)

    assert [name for name in k3s(lab)["nodes"] if is_ready(lab, name)] == [FIRST] == voters(lab)
    assert "Node password rejected" in lab.shell(THIRD, "journalctl -u k3s-agent -o cat --no-pager")
    lab.shell(FIRST, f"kubectl -n kube-system delete secret {THIRD}.node-password.k3s")
    lab.shell(SECOND, f"systemctl stop k3s; mv {DATA}/server/db /root/db; systemctl start k3s")
    lab.wait_until(lambda: voters(lab) == [FIRST, SECOND] and is_ready(lab, SECOND) and is_ready(lab, THIRD))


@pytest.mark.parametrize("has_gate", [False, True])
def test_pod_starts_on_an_empty_directory_unless_a_file_is_in_its_place(lab: Lab, has_gate: bool) -> None:
    lab.fault("pod-on", node=OUTSIDE, kind="local-path")
    save_and_wipe(lab)
    if has_gate:
        lab.shell(OUTSIDE, f"mkdir {DATA}/storage; touch {VOLUME}")
    lab.shell(OUTSIDE, f"{WITH_TOKEN} && systemctl start k3s")
    assert phase(lab) == "Running", "as the snapshot says"
    passes(lab, 30)
    if has_gate:
        assert phase(lab) == "Pending"
        assert f"{VOLUME} is not a directory" in lab.shell(OUTSIDE, "journalctl -u k3s -o cat --no-pager")
        lab.shell(OUTSIDE, f"rm {VOLUME}; mkdir {VOLUME}")
        passes(lab, 125)
    assert phase(lab) == "Running" and lab.shell(OUTSIDE, f"ls {VOLUME}") == ""


def test_pod_of_a_deleted_node_waits_for_the_node_with_its_volume(lab: Lab) -> None:
    lab.reset("self-founded", servers=2)
    lab.fault("pod-on", node=THIRD, kind="local-path")
    lab.shell(THIRD, "systemctl stop k3s-agent")
    lab.shell(FIRST, f"kubectl delete node {THIRD}")
    passes(lab, 60)
    assert phase(lab, FIRST) == "Pending"
    lab.shell(THIRD, f"echo token: {content(lab, FIRST, TOKEN).decode().strip()} >> {CONFIG}")
    lab.shell(THIRD, "systemctl start k3s-agent")
    lab.wait_until(lambda: phase(lab, FIRST) == "Running")
    assert lab.shell(THIRD, f"ls {VOLUME}") == ""


def test_copy_of_sqlite_brings_the_cluster_back_together_with_the_token(lab: Lab) -> None:
    lab.reset("fresh", datastore="sqlite")
    database = f"{DATA}/server/db/state.db"
    make(lab, "early", OUTSIDE)
    assert lab.shell(OUTSIDE, f"python3 -c {shlex.quote(COPY_DATABASE)} {database} /root/saved") == "ok\n"
    assert content(lab, OUTSIDE, "/root/saved").startswith(b"SQLite format 3\0")
    make(lab, "late", OUTSIDE)
    lab.shell(OUTSIDE, f"cp {TOKEN} /root/token; {WIPE}; mkdir -p {DATA}/server/db; cp /root/saved {database}")
    lab.shell(OUTSIDE, "systemctl start --no-block k3s")
    passes(lab, 10)
    assert "encrypted with different token" in lab.shell(OUTSIDE, "journalctl -u k3s -o cat --no-pager")

    lab.shell(OUTSIDE, f"{PUT_TOKEN}; systemctl restart k3s")

    assert made(lab, OUTSIDE) == ["configmap/early"]


@pytest.mark.parametrize("fault", ["burnt-down", "reinstalled"])
def test_backup_on_a_share_outlives_the_vms_and_proxmox(lab: Lab, fault: str) -> None:
    lab.reset("self-founded", servers=1)
    make(lab, "early")
    lab.shell("pve1", "pvesm add nfs nas --server nas --export /backups --content backup; vzdump 100 --storage nas")
    key = lab.shell("pve1", "cat /etc/pve/local/ssh_known_hosts").split()[-1]
    node, storage = ("pve1", "local-lvm") if fault == "burnt-down" else ("one", "tank")

    lab.fault(fault, **({} if fault == "burnt-down" else {"nodes": node, "storage": storage}))

    after = lab.snapshot()
    assert after["vms"] == {} and not any(after["volumes"].values()) and after["k3s"] == []
    if fault == "reinstalled":
        assert key not in lab.shell(node, "cat /etc/pve/local/ssh_known_hosts")
        assert lab.look(lambda world: world.tokens) == {}
        with pytest.raises(requests.exceptions.SSLError):
            version(lab, node)
    archive = lab.shell(node, "pvesm list nas").splitlines()[-1].split()[0]
    lab.shell(node, f"qmrestore {archive} 100 --storage {storage} --start 1")
    passes(lab, 120)
    assert made(lab) == ["configmap/early"]
    lab.reset()
    assert version(lab, "pve1").status_code == 200


def test_untouched_host_knows_no_share_job_or_key_but_a_spared_storage_has_its_disks(lab: Lab) -> None:
    lab.reset("self-founded", servers=1)
    lab.shell("pve2", "pvesm add nfs nas --server nas --export /backups --content backup")
    lab.shell("pve2", "pvesh create /cluster/backup --all 1 --storage nas --schedule daily")
    with pytest.raises(UnknownChoice, match="no LVM or ZFS storage 'nas'"):
        lab.fault("reinstalled", spared="nas")

    lab.fault("reinstalled", untouched=1, spared="local-zfs")

    assert [line.split()[0] for line in lab.shell("pve2", "pvesm status").splitlines()[1:]] == ["local"]
    assert lab.look(lambda world: (world.backup_jobs, world.nodes["pve2"].accounts["root"].authorized_keys)) == ({}, [])
    lab.shell("pve2", "pvesm add zfspool local-zfs --pool rpool/data")
    assert "local-zfs:vm-101-disk-1" in lab.shell("pve2", "pvesm list local-zfs")


def test_only_server_from_before_a_restore_starts_with_its_own_data(lab: Lab) -> None:
    lab.reset("self-founded", servers=1)
    make(lab, "early")
    lab.shell(FIRST, "k3s etcd-snapshot save")
    make(lab, "late")
    lab.shell("pve1", "qm snapshot 100 before")
    snapshot = f"{SNAPSHOTS}/{lab.shell(FIRST, f'ls {SNAPSHOTS}').strip()}"
    lab.shell(FIRST, f"cp {snapshot} /root/saved; cp {TOKEN} /root/token; systemctl stop k3s")
    lab.shell(FIRST, f"{WITH_TOKEN} && systemctl start k3s")
    assert made(lab) == ["configmap/early"]

    lab.shell("pve1", "qm stop 100; qm rollback 100 before; qm start 100")
    passes(lab, 120)

    assert made(lab) == ["configmap/early", "configmap/late"]
