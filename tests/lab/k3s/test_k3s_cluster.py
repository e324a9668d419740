"""The rules for joining and leaving a k3s cluster."""

from __future__ import annotations

import heapq
import inspect
import itertools
from typing import Any

import pytest

from pvelab.clock import Callback
from pvelab.k3s.cluster import Cluster, JoinRequest, Refused, Server
from pvelab.k3s.tokens import TokenProblem, Tokens, ca_hash, parse_token
from pvelab.kubernetes import kube_nodes
from pvelab.kubernetes.kube_nodes import Kubelet
from pvelab.kubernetes.kube_objects import KubeError

CA = b"-----BEGIN CERTIFICATE-----\n"
VERSION = "v1.33.5+k3s1"


class HandTimer:
    """A clock that the test advances explicitly."""

    def __init__(self) -> None:
        self.time_s = 1_000_000.0
        self.planned: list[tuple[float, int, Callback]] = []
        self.order = itertools.count()

    def now(self) -> float:
        return self.time_s

    def after(self, delay_s: float, callback: Callback) -> None:
        heapq.heappush(self.planned, (self.time_s + delay_s, next(self.order), callback))

    def advance(self, seconds: float) -> None:
        end = self.time_s + seconds
        while self.planned and self.planned[0][0] <= end:
            self.time_s, _, callback = heapq.heappop(self.planned)
            assert not inspect.isawaitable(callback())
        self.time_s = end


def kubelet(name: str, number: int, *, is_server: bool = False, version: str = VERSION) -> Kubelet:
    identity = (f"uuid-{number}", f"{number:032x}", f"boot-{number}")
    return Kubelet(name, f"127.9.2.{number}", *identity, version, is_server=is_server)


def request(cluster: Cluster, name: str, number: int, **changes: str) -> JoinRequest:
    values: dict[str, Any] = {
        "node_name": name,
        "node_password": f"password-{number}",
        "token": cluster.tokens.server_token,
        "url": "https://127.9.3.1:6443",
        "version": VERSION,
        "address": f"127.9.2.{number}",
    }
    return JoinRequest(**(values | changes))


def start(cluster: Cluster, name: str, number: int, *, is_server: bool = False) -> list[str]:
    deleted: list[str] = []
    made = kubelet(name, number, is_server=is_server)
    cluster.kubelet_started(made, lambda: deleted.append(name))
    cluster.kubelet_ready(made)
    return deleted


def join_server(cluster: Cluster, timer: HandTimer, name: str, number: int) -> None:
    cluster.admit_server(request(cluster, name, number), f"{name}-0000000{number}")
    cluster.admit_node(request(cluster, name, number))
    cluster.server_started(Server(name, f"127.9.2.{number}", VERSION))
    start(cluster, name, number, is_server=True)
    timer.advance(45)


def ready(cluster: Cluster, name: str) -> bool:
    return kube_nodes.is_ready(cluster.store.get("nodes", name))


@pytest.fixture
def timer() -> HandTimer:
    return HandTimer()


@pytest.fixture
def cluster(timer: HandTimer) -> Cluster:
    made = Cluster(timer, Tokens(ca_hash(CA)), CA)
    made.etcd.found("first-00000001", "127.9.2.1")
    made.server_started(Server("first", "127.9.2.1", VERSION))
    made.admit_node(request(made, "first", 1))
    start(made, "first", 1, is_server=True)
    return made


def test_agent_with_the_server_token_becomes_ready(cluster: Cluster) -> None:
    cluster.admit_agent(request(cluster, "agent", 5))
    start(cluster, "agent", 5)
    node = cluster.store.get("nodes", "agent")
    assert kube_nodes.is_ready(node)
    assert node["status"]["nodeInfo"]["systemUUID"] == "uuid-5"
    assert node["spec"].get("taints") is None
    assert kube_nodes.CONTROL_PLANE_LABEL not in node["metadata"]["labels"]


def test_bare_password_joins_without_a_check_of_the_ca(cluster: Cluster) -> None:
    cluster.admit_agent(request(cluster, "agent", 5, token=cluster.tokens.server_password))


def test_agent_with_a_wrong_password_is_unauthorized(cluster: Cluster) -> None:
    with pytest.raises(Refused, match="failed to retrieve configuration from server: not authorized"):
        cluster.admit_agent(request(cluster, "agent", 5, token=f"K10{ca_hash(CA)}::node:wrong"))


def test_token_of_another_cluster_is_refused_with_both_hashes(cluster: Cluster) -> None:
    text = f"token CA hash does not match the Cluster CA certificate hash: {'0' * 64} != {cluster.tokens.ca_hash}"
    with pytest.raises(Refused, match=text) as refusal:
        cluster.admit_agent(request(cluster, "agent", 5, token=f"K10{'0' * 64}::server:x"))
    assert refusal.value.level == "error"


@pytest.mark.parametrize(
    ("token", "text"),
    [
        ("", "token must not be empty"),
        ("K10abc::server:x", "invalid token CA hash length"),
        (f"K10{'0' * 64}::server:", "invalid token format"),
    ],
)
def test_unreadable_token_is_refused(token: str, text: str) -> None:
    with pytest.raises(TokenProblem, match=text):
        parse_token(token)


def test_same_name_on_a_fresh_disk_is_refused_until_the_secret_is_gone(cluster: Cluster, timer: HandTimer) -> None:
    cluster.admit_agent(request(cluster, "agent", 5))
    start(cluster, "agent", 5)
    cluster.kubelet_stopped(cluster.kubelets["agent"].kubelet)
    with pytest.raises(Refused, match="Node password rejected, duplicate hostname"):
        cluster.admit_agent(request(cluster, "agent", 6))
    cluster.store.delete("nodes", "agent")
    timer.advance(5)
    assert cluster.store.find("secrets", "agent.node-password.k3s", "kube-system") is None
    cluster.admit_agent(request(cluster, "agent", 6))


def test_bootstrap_token_joins_agents_until_it_ends_and_never_servers(cluster: Cluster, timer: HandTimer) -> None:
    made = cluster.tokens.create(900, "join agent", timer.now())
    token = cluster.tokens.full(f"{made.id}.{made.secret}")
    cluster.admit_agent(request(cluster, "agent", 5, token=token))
    with pytest.raises(Refused, match="preparing server: forbidden"):
        cluster.admit_server(request(cluster, "second", 2, token=token), "second-00000002")
    timer.advance(901)
    with pytest.raises(Refused, match="not authorized"):
        cluster.admit_agent(request(cluster, "agent", 5, token=token))


def test_server_joins_as_a_learner_and_votes_15_seconds_later(cluster: Cluster, timer: HandTimer) -> None:
    cluster.admit_server(request(cluster, "second", 2), "second-00000002")
    start(cluster, "second", 2, is_server=True)
    voter = kube_nodes.condition(cluster.store.get("nodes", "second"), "EtcdIsVoter")
    assert (voter["status"], voter["reason"]) == ("False", "MemberIsLearner")
    timer.advance(15)
    voter = kube_nodes.condition(cluster.store.get("nodes", "second"), "EtcdIsVoter")
    assert (voter["status"], voter["reason"]) == ("True", "MemberNotLearner")


def test_second_learner_has_to_wait(cluster: Cluster, timer: HandTimer) -> None:
    cluster.admit_server(request(cluster, "second", 2), "second-00000002")
    with pytest.raises(Refused, match="etcdserver: too many learner members in cluster") as refusal:
        cluster.admit_server(request(cluster, "third", 3), "third-00000003")
    assert refusal.value.level == "info"
    timer.advance(15)
    cluster.admit_server(request(cluster, "third", 3), "third-00000003")


def test_dead_voter_keeps_new_servers_out(cluster: Cluster, timer: HandTimer) -> None:
    join_server(cluster, timer, "second", 2)
    join_server(cluster, timer, "third", 3)
    cluster.etcd.of_node("third")[0].is_up = False
    with pytest.raises(Refused, match="etcdserver: unhealthy cluster"):
        cluster.admit_server(request(cluster, "fourth", 4), "fourth-00000004")


def test_server_of_the_same_name_with_another_suffix_is_a_duplicate(cluster: Cluster, timer: HandTimer) -> None:
    join_server(cluster, timer, "second", 2)
    with pytest.raises(Refused, match="duplicate node name found") as refusal:
        cluster.admit_server(request(cluster, "second", 9), "second-99999999")
    assert refusal.value.level == "fatal"


def test_sqlite_cluster_refuses_a_second_server(timer: HandTimer) -> None:
    cluster = Cluster(timer, Tokens(ca_hash(CA)), CA, datastore="sqlite")
    cluster.server_started(Server("first", "127.9.2.1", VERSION))
    with pytest.raises(Refused, match="preparing server: etcd disabled"):
        cluster.admit_server(request(cluster, "second", 2), "second-00000002")


def test_deleting_a_servers_node_removes_its_member(cluster: Cluster, timer: HandTimer) -> None:
    join_server(cluster, timer, "second", 2)
    join_server(cluster, timer, "third", 3)
    cluster.store.delete("nodes", "third")
    timer.advance(3)
    assert cluster.store.find("nodes", "third") is None
    assert [member.name for member in cluster.etcd.members] == ["first-00000001", "second-00000002"]


def test_node_without_etcd_label_leaves_a_ghost_member(cluster: Cluster, timer: HandTimer) -> None:
    join_server(cluster, timer, "second", 2)
    join_server(cluster, timer, "third", 3)
    cluster.store.change("nodes", "third", lambda node: node["metadata"]["labels"].pop(kube_nodes.ETCD_LABEL))
    cluster.store.delete("nodes", "third")
    timer.advance(3)
    assert cluster.store.find("nodes", "third") is None
    assert cluster.etcd.of_node("third")


def test_node_deletion_hangs_without_quorum_and_ends_with_it(cluster: Cluster, timer: HandTimer) -> None:
    join_server(cluster, timer, "second", 2)
    join_server(cluster, timer, "third", 3)
    second, third = cluster.etcd.of_node("second")[0], cluster.etcd.of_node("third")[0]
    second.is_up = third.is_up = False
    assert not cluster.is_available
    cluster.store.delete("nodes", "third")
    timer.advance(60)
    assert "deletionTimestamp" in cluster.store.get("nodes", "third")["metadata"]
    second.is_up = True
    timer.advance(10)
    assert cluster.store.find("nodes", "third") is None


def test_silent_kubelet_is_not_ready_after_40_seconds_and_ready_again_when_back(
    cluster: Cluster, timer: HandTimer
) -> None:
    start(cluster, "agent", 5)
    cluster.kubelet_stopped(cluster.kubelets["agent"].kubelet)
    timer.advance(39)
    assert ready(cluster, "agent")
    timer.advance(2)
    found = kube_nodes.condition(cluster.store.get("nodes", "agent"), "Ready")
    assert (found["status"], found["reason"]) == ("Unknown", "NodeStatusUnknown")
    start(cluster, "agent", 5)
    assert ready(cluster, "agent")


def test_agent_is_notified_when_its_node_is_deleted(cluster: Cluster, timer: HandTimer) -> None:
    deleted = start(cluster, "agent", 5)
    cluster.store.delete("nodes", "agent")
    timer.advance(20)
    assert deleted == ["agent"]


def test_newer_agent_is_refused_as_down_level_server(cluster: Cluster) -> None:
    with pytest.raises(Refused, match="incompatible down-level server detected"):
        cluster.admit_agent(request(cluster, "agent", 5, version="v1.34.1+k3s1"))


def test_server_may_be_newer_than_the_others_during_an_upgrade(cluster: Cluster) -> None:
    cluster.admit_node(request(cluster, "server", 5, version="v1.34.1+k3s1"), is_server=True)


@pytest.mark.parametrize(("others", "is_back"), [(VERSION, True), ("v1.33.10+k3s1", False)])
def test_etcd_3_6_brings_back_members_that_an_older_etcd_has_removed(
    cluster: Cluster, timer: HandTimer, others: str, is_back: bool
) -> None:
    join_server(cluster, timer, "gone", 2)
    cluster.etcd.remove(cluster.etcd.of_node("gone")[0])
    cluster.server_stopped("127.9.2.2")
    for address, server in cluster.servers.items():
        cluster.servers[address] = Server(server.node_name, address, others)

    cluster.server_started(Server("newer", "127.9.2.3", "v1.34.1+k3s1"))

    assert bool(cluster.etcd.of_node("gone")) == is_back


def test_unknown_object_gives_the_real_not_found_error(cluster: Cluster) -> None:
    with pytest.raises(KubeError, match='nodes "nobody" not found'):
        cluster.store.get("nodes", "nobody")
