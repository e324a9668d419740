"""Finds and moves the roles that make the loss of one server worse than that of another."""

from __future__ import annotations

import json
import subprocess
from typing import Any

from real_k3s.cluster import FIRST, SECOND, THIRD, RealCluster

SERVERS = (FIRST, SECOND, THIRD)


def list_others(name: str) -> list[str]:
    return [other for other in SERVERS if other != name]


def find_controller_leader(cluster: RealCluster) -> str:
    lease = cluster.get("-n", "kube-system", "lease", "kube-controller-manager")
    return lease["spec"]["holderIdentity"].partition("_")[0]


def find_etcd_leader(cluster: RealCluster) -> str:
    leader = _read_etcd_status(cluster, FIRST)["leader"]
    return next(name for name in SERVERS if _read_etcd_status(cluster, name)["header"]["member_id"] == leader)


def move_etcd_leader(cluster: RealCluster, name: str) -> None:
    member = _read_etcd_status(cluster, name)["header"]["member_id"]
    _etcdctl(cluster, find_etcd_leader(cluster), "move-leader", f"{member:x}")


def move_virtual_ip(cluster: RealCluster, name: str) -> None:
    """The address leaves a cordoned server, and does not return by itself."""
    cluster.kubectl("cordon", *list_others(name))
    cluster.wait_until(lambda: cluster.list_holders() == [name])
    cluster.kubectl("uncordon", *list_others(name))


def _read_etcd_status(cluster: RealCluster, name: str) -> Any:
    return json.loads(_etcdctl(cluster, name, "endpoint", "status", "--write-out=json"))[0]["Status"]


def _etcdctl(cluster: RealCluster, name: str, *arguments: str) -> str:
    container = cluster.lab.container(name)
    tls = f"/proc/{container.pid}/root/var/lib/rancher/k3s/server/tls/etcd"
    login = (f"--cacert={tls}/server-ca.crt", f"--cert={tls}/client.crt", f"--key={tls}/client.key")
    command = cluster.lab.as_user(["etcdctl", f"--endpoints=https://{container.address}:2379", *login, *arguments])
    return subprocess.check_output(command.argv, env=command.env, text=True)
