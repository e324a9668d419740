"""Choosing a k3s server: failover, servers of another cluster, and access through the guest agent."""

from __future__ import annotations

import base64
import json
import shlex
import textwrap
from collections.abc import Callable
from contextlib import nullcontext
from typing import cast
from unittest.mock import Mock

import pytest

from homelab.clients.proxmox.client import Proxmox
from homelab.clients.proxmox.parsers import AgentInterface
from homelab.clients.ssh.connect import NoAnswer, SshTarget
from homelab.clients.ssh.host_keys import ChangedHostKey, KeyRefused, UnknownHostKey
from homelab.clients.ssh.retry import LoginHistory
from homelab.clients.ssh.shell import CommandResult, Shell
from homelab.errors import HomelabError, Misunderstood, NodeFailed, Problem, Refused, TimedOut, Unreachable
from homelab.guest.access.qemu_agent import GuestAgentShell
from homelab.k3s_manager.cluster import ca
from homelab.k3s_manager.cluster.agent_discovery import GuestAgentDiscovery
from homelab.k3s_manager.cluster.parsers import ETCD
from homelab.k3s_manager.cluster.server import K3sFailed, K3sServer, ServerState
from homelab.k3s_manager.cluster.server_failures import KeyOfUnfinishedOs
from homelab.k3s_manager.cluster.server_pool import SILENCE_VALID_S, NoServerLeft, ServerPool
from homelab.k3s_manager.cluster.tokens import delete_token
from homelab.k3s_manager.cluster.vm_membership import (
    MembershipReader,
    VmMembership,
    has_started_over,
    is_cluster_of_vms,
)
from homelab.k3s_manager.membership.leave import remove_leftovers
from homelab.model import TAG_AGENT, KnownCluster, KnownServer, VmConfig, VmRow
from homelab.model.settings import K3sConfig, Role
from support.clock import SteppingClock
from support.fake_shell import FakeShell, done
from unit.builders import k3s_node

ONE, TWO, THREE = "192.0.2.1", "192.0.2.2", "192.0.2.3"


def pem(name: str) -> str:
    body = base64.b64encode(name.encode()).decode()
    return f"-----BEGIN CERTIFICATE-----\n{body}\n-----END CERTIFICATE-----\n"


def shown_by(ca: str, uid: str = "") -> ServerState:
    return ServerState("", pem(ca), (), uid)


class Machine(FakeShell):
    """A fake server with a name and an optional CA. `nodes` are the items that kubectl returns.

    If `failure` is set, every command raises it.
    """

    def __init__(
        self,
        name: str,
        ca: str = "the CA",
        nodes: tuple[object, ...] = (),
        uid: str = "",
        failure: HomelabError | None = None,
    ) -> None:
        super().__init__(self._answer, name)
        self.uid = uid or f"uid of {ca}"
        self.ca = ca
        self.nodes = nodes
        self.name = name
        self.failure = failure

    def _answer(self, line: str, _: bytes) -> CommandResult:
        if self.failure:
            raise self.failure
        nodes, shown = json.dumps({"items": self.nodes}), pem(self.ca) if self.ca else ""
        if "namespace" in line:
            return done(self.uid)
        return done(shown if "cacerts" in line else nodes)


class NoGuests:
    """No VM is a server."""

    def find(self, _addresses: object, _uuids: object) -> list[K3sServer]:
        return []


class NoMemberships:
    """No VM has a record of its cluster."""

    nodes = ()

    def read(self):
        return ()


def servers(
    machines: dict[str, Machine], warn: Callable[[str], None] = lambda _: None, known: KnownCluster | None = None
) -> ServerPool:
    def connect(address: str) -> Shell:
        if address not in machines:
            raise Unreachable(f"SSH to {address}", "connection refused", "look")
        return machines[address]

    config = K3sConfig((ONE, TWO), None, "https://k3s.example/install.sh", None)
    return ServerPool(
        config,
        _connecting(connect),
        cast(GuestAgentDiscovery, NoGuests()),
        known,
        cast(MembershipReader, NoMemberships()),
        lambda problem: warn(problem.text),
    )


def _connecting(connect: Callable[[str], Shell]) -> Callable[[str], Shell]:
    """Real shells log in on first use, but these do so at once."""

    class Late:
        def __init__(self, address: str) -> None:
            self.address = address

        def connect(self) -> None:
            connect(self.address)

        def __getattr__(self, name: str) -> object:
            return getattr(connect(self.address), name)

    return lambda address: cast(Shell, Late(address))


def unreachable_servers(error: type[Unreachable], attempts: list[str]) -> ServerPool:
    def connect(address: str) -> Shell:
        attempts.append(address)
        raise error(f"SSH to {address}", "no connection", "look")

    pool = servers({})
    pool.connect = _connecting(connect)
    return pool


@pytest.mark.parametrize(
    ("error", "are_stopped", "searches"), [(NoAnswer, True, 1), (NoAnswer, False, 3), (Unreachable, True, 3)]
)
def test_search_is_repeated_unless_it_timed_out_and_all_servers_are_stopped(
    error: type[Unreachable], are_stopped: bool, searches: int
) -> None:
    attempts: list[str] = []
    pool = unreachable_servers(error, attempts)
    pool.are_all_stopped = lambda: are_stopped

    for _ in range(3):
        with pytest.raises(Unreachable, match="no connection"):
            pool.nodes()

    assert attempts == [ONE, TWO] * searches


def test_look_finds_a_running_copy_of_a_stopped_server() -> None:
    pool = unreachable_servers(NoAnswer, [])
    pool.are_all_stopped = lambda: True
    pool.clock = SteppingClock()
    with pytest.raises(Unreachable):
        pool.nodes()

    pool.connect = lambda _: Machine("copy")
    pool.clock.advance(SILENCE_VALID_S)

    assert pool.read_state()[1].host_name == "copy"


@pytest.mark.parametrize(("are_stopped", "searches"), [(True, 1), (False, 2)])
def test_look_does_not_repeat_a_search_that_has_just_timed_out_while_all_servers_are_stopped(are_stopped, searches):
    attempts = []
    pool = unreachable_servers(NoAnswer, attempts)
    pool.are_all_stopped = lambda: are_stopped
    pool.clock = SteppingClock()

    for _ in range(2):
        with pytest.raises(Unreachable):
            pool.read_state()

    assert attempts == [ONE, TWO] * searches


def test_query_fails_over_to_the_next_server() -> None:
    machines = {ONE: Machine("one"), TWO: Machine("two")}
    asked = servers(machines)
    assert asked.read_state()[1].host_name == "one"

    machines[ONE].failure = TimedOut("kubectl", "no end within its time")

    assert asked.nodes() == ()
    assert asked.read_state()[1].host_name == "two"


def test_failure_of_the_only_server_that_answers_is_reported_as_it_is() -> None:
    machines = {ONE: Machine("one")}
    asked = servers(machines)
    asked.read_state()
    machines[ONE].failure = Refused("k3s", "does not do it", status=1)

    with pytest.raises(HomelabError) as failed:
        asked.nodes()

    assert str(failed.value) == "k3s: does not do it"


@pytest.mark.parametrize(
    ("stderr", "said", "cure"),
    [
        (
            "Error from server (ServiceUnavailable): the server is currently unable to handle the request\n",
            "the server is currently unable to handle the request",
            "Start the other k3s servers",
        ),
        ("nodes is forbidden\n", "nodes is forbidden", "k3s kubectl get nodes -o json --request-timeout=10s'"),
        (
            "curl: (7) Failed to connect to 127.0.0.1 port 6443\n",
            "curl: (7) Failed to connect to 127.0.0.1 port 6443",
            "sudo systemctl start --no-block k3s",
        ),
        ("", "exit code 1", "k3s kubectl get nodes -o json --request-timeout=10s'"),
    ],
)
def test_server_that_cannot_list_nodes_is_reported_in_the_words_of_k3s_with_a_fix(
    stderr: str, said: str, cure: str
) -> None:
    machine = FakeShell(lambda *_: done(stderr=stderr, exit_code=1), "one")

    with pytest.raises(Refused) as refused:
        K3sServer(machine, ONE).read_state()

    assert str(refused.value) == f"k3s on root@one failed: {said}"
    assert cure in refused.value.cure


def test_only_server_that_is_unavailable_gets_no_advice_to_start_the_others() -> None:
    machine = FakeShell(lambda *_: done(stderr="Error from server (ServiceUnavailable): no\n", exit_code=1), "one")

    with pytest.raises(Refused) as refused:
        K3sServer(machine, ONE, is_only=True).read_state()

    assert ("journalctl" in refused.value.cure, "other k3s servers" in refused.value.cure) == (True, False)


@pytest.mark.parametrize("wants", ["a password", "a terminal", "interactive authentication"])
def test_sudo_prompt_is_reported_with_the_sudoers_line(wants: str) -> None:
    machine = FakeShell(lambda *_: done(stderr=f"sudo: {wants} is required\n", exit_code=1), "one")

    with pytest.raises(NodeFailed) as failed:
        K3sServer(machine, ONE).nodes()

    assert "echo 'root ALL=(ALL) NOPASSWD:ALL' | sudo tee /etc/sudoers.d/90-homelab" in failed.value.cure


def test_concurrent_choice_of_server_is_adopted() -> None:
    asked = servers({ONE: Machine("one"), TWO: Machine("two")})

    def question(server: K3sServer) -> str:
        if server.address == ONE:
            asked.keep_away_from("one")
            raise Unreachable("SSH", "gone")
        return server.address

    assert asked.ask(question) == TWO


@pytest.mark.parametrize(("name", "used"), [("one", "two"), ("other", "one")])
def test_server_being_removed_is_avoided(name: str, used: str) -> None:
    asked = servers({ONE: Machine("one"), TWO: Machine("two")})

    asked.keep_away_from(name)

    assert asked.read_state()[1].host_name == used


def test_avoiding_the_only_server_is_reported() -> None:
    asked = servers({ONE: Machine("one")})

    with pytest.raises(Unreachable):
        asked.keep_away_from("one")


REMEMBERED = KnownCluster(ca.cluster_ids(pem("the CA")), (KnownServer("three", "", (THREE,)),), "uid of the CA")
"""K3S_EXISTING_NODE_IP lists ONE and TWO."""


def test_remembered_server_takes_over_once_the_listed_ones_fail() -> None:
    said: list[str] = []
    machines = {ONE: Machine("one"), THREE: Machine("three")}
    asked = servers(machines, said.append, REMEMBERED)
    assert asked.read_state()[1].host_name == "one"

    machines[ONE].failure = TimedOut("kubectl", "no end within its time")

    assert asked.nodes() == ()
    assert asked.read_state()[1].host_name == "three"
    assert f"K3S_EXISTING_NODE_IP: skipping {ONE} (kubectl: no end within its time); using three" in said[0]


def test_server_that_waits_for_an_etcd_election_after_a_restart_causes_no_warning() -> None:
    said: list[str] = []
    machines = {ONE: Machine("one"), TWO: Machine("two")}
    asked = servers(machines, said.append)
    asked.read_state()
    machines[ONE].failure = TimedOut("kubectl", "context deadline exceeded")

    with asked.expecting_outages():
        assert asked.read_state()[1].host_name == "two"

    assert said == []


@pytest.mark.parametrize(("explained", "warning_count"), [("one", 0), ("two", 1)])
def test_server_that_is_down_causes_a_warning_unless_its_vm_explains_it(explained: str, warning_count: int) -> None:
    said: list[str] = []
    machines = {ONE: Machine("one"), TWO: Machine("two")}
    machines[ONE].failure = TimedOut("kubectl", "context deadline exceeded")
    pool = servers(machines, said.append, REMEMBERED._replace(servers=(KnownServer("one", "uuid-1", (ONE,)),)))

    with pool.holding_outages():
        pool.read_state()
        pool.explain_outages([explained])

    assert len(said) == warning_count


def test_remembered_server_replaces_a_listed_one_that_has_lost_its_data() -> None:
    said: list[str] = []

    _, state = servers({ONE: Machine("one", uid="new"), THREE: Machine("three")}, said.append, REMEMBERED).read_state()

    assert (state.host_name, "lost its data" in said[0]) == ("three", True)


def test_remembered_server_replaces_a_listed_one_whose_rebuild_has_changed_its_host_key() -> None:
    machines = {ONE: Machine("one", failure=KeyOfUnfinishedOs("SSH", "another host key")), THREE: Machine("three")}
    known = (KnownServer("one", "uuid-1", (ONE,)), KnownServer("three", "uuid-3", (THREE,)))
    pool = servers(machines, known=REMEMBERED._replace(servers=known))

    assert pool.read_state()[1].host_name == "three"


def test_server_of_another_cluster_causes_a_warning_even_during_a_restart() -> None:
    said: list[str] = []
    asked = servers({ONE: Machine("one", ca="another CA"), TWO: Machine("two")}, said.append, REMEMBERED)

    with asked.expecting_outages():
        asked.read_state()

    assert f"skipping {ONE}" in said[0]


@pytest.mark.parametrize(
    "listed",
    [
        Machine("one", failure=ChangedHostKey("SSH", "another host key")),
        Machine("one", failure=UnknownHostKey("SSH", "unknown host key")),
        Machine("one", ca="another CA"),
    ],
    ids=["changed host key", "unknown host key", "another cluster"],
)
def test_remembered_server_does_not_replace_a_listed_one_of_uncertain_identity(listed: Machine) -> None:
    remembered = Machine("three")

    with pytest.raises(HomelabError):
        servers({ONE: listed, THREE: remembered}, known=REMEMBERED).read_state()

    assert remembered.commands == []


@pytest.mark.parametrize("ca", ["the CA", "another CA"])
def test_remembered_server_is_trusted_only_with_the_ca_of_the_cluster(ca: str) -> None:
    asked = servers({THREE: Machine("three", ca=ca)}, known=REMEMBERED)

    if ca == "the CA":
        assert asked.read_state()[1].host_name == "three"
    else:
        with pytest.raises(HomelabError, match="another k3s cluster"):
            asked.read_state()


@pytest.mark.parametrize(
    ("failure", "is_named"), [(UnknownHostKey("SSH", "unknown"), True), (TimedOut("kubectl", "no end"), False)]
)
def test_listing_a_remembered_server_is_suggested_only_if_it_helps(failure: HomelabError, is_named: bool) -> None:
    with pytest.raises(Unreachable) as failed:
        servers({THREE: Machine("three", failure=failure)}, known=REMEMBERED).read_state()

    assert (f"Or set K3S_EXISTING_NODE_IP to another server of the cluster: three at {THREE}" in failed.value.cure) == (
        is_named
    )


@pytest.mark.parametrize("error", [UnknownHostKey, ChangedHostKey])
def test_guest_agent_replaces_ssh_to_a_remembered_server_only_if_its_key_is_unknown(error: type[HomelabError]) -> None:
    known = REMEMBERED._replace(servers=(KnownServer("three", "its-uuid", (THREE,)),))
    pool = servers({THREE: Machine("three", failure=error("SSH", "host key"))}, known=known)
    through_agent = Mock(spec=K3sServer, address=THREE, uses_guest_agent=True)
    through_agent.read_state.return_value = shown_by("the CA")
    pool.guests = Mock(spec=GuestAgentDiscovery, find=lambda _, uuids: [through_agent] if "its-uuid" in uuids else [])

    with pytest.raises(Unreachable) if error is ChangedHostKey else nullcontext():
        assert pool.read_state()[0] is through_agent

    assert not pool.uses_guest_agent  # doctor would blame sshd


def test_departing_server_is_not_queried_at_its_other_address() -> None:
    asked = servers({ONE: Machine("one"), THREE: Machine("one")}, known=REMEMBERED)

    with pytest.raises(Unreachable):
        asked.keep_away_from("one")


def test_addresses_of_two_different_clusters_are_refused() -> None:
    asked = servers({ONE: Machine("one"), TWO: Machine("two", ca="another CA")})

    with pytest.raises(NodeFailed) as refused:
        asked.check_single_cluster()

    assert refused.value.why == f"{ONE} and {TWO} have different CAs"
    assert "K3S_EXISTING_NODE_IP" in refused.value.cure


def test_reinitialized_server_with_the_old_ca_is_not_mistaken_for_a_cluster_member() -> None:
    asked = servers({ONE: Machine("one", uid="new"), TWO: Machine("two")})

    with pytest.raises(NodeFailed) as refused:
        asked.check_single_cluster()

    assert refused.value.what == f"the k3s server at {ONE} or {TWO} has the expected CA but different cluster data"


def test_reinitialized_server_is_skipped_when_the_cluster_is_known() -> None:
    said: list[str] = []
    known = KnownCluster(ca.cluster_ids(pem("the CA")), uid="uid of the CA")

    servers({ONE: Machine("one"), TWO: Machine("two", uid="new")}, said.append, known).check_single_cluster()

    assert f"K3S_EXISTING_NODE_IP: skipping {TWO}" in said[0]
    assert "but different cluster data" in said[0]


@pytest.mark.parametrize(
    "said",
    [
        "error: You must be logged in to the server (Unauthorized)",
        "Unable to connect to the server: x509: certificate has expired or is not yet valid",
    ],
)
def test_expired_server_certificates_suggest_a_restart(said: str) -> None:
    asked = K3sServer(FakeShell(lambda _line, _: CommandResult(1, "", said)), ONE)

    with pytest.raises(Refused) as refused:
        asked.nodes()

    assert refused.value.cure.endswith("on every server:\n  sudo systemctl restart k3s")


def test_server_of_another_cluster_receives_no_commands_meant_for_the_first() -> None:
    machines = {ONE: Machine("one"), TWO: Machine("two", ca="another CA")}
    asked = servers(machines)
    asked.read_state()
    machines[ONE].failure = TimedOut("kubectl", "no end within its time")

    with pytest.raises(TimedOut):
        asked.ask(lambda server: server.delete_node("k3s-vm-pve1"))

    assert not any("delete" in line for line in machines[TWO].commands)


def test_ssh_server_must_belong_to_the_cluster_seen_through_the_api() -> None:
    asked = servers({ONE: Machine("one")})
    assert asked.wrong_cluster_error("192.0.2.9", shown_by("the CA of the API")) is None

    with pytest.raises(HomelabError, match="point to different clusters"):
        asked.read_state()


def test_server_that_shows_no_ca_is_not_trusted_and_the_next_is_asked() -> None:
    said: list[str] = []
    machines = {ONE: Machine("one", ca=""), TWO: Machine("two")}

    assert servers(machines, said.append).read_state()[1].host_name == "two"

    assert f"skipping {ONE} (root@one: cannot identify the cluster of the k3s server: " in said[0]
    with pytest.raises(
        HomelabError, match=r"root@one: cannot identify the cluster of the k3s server: .* no CA certificate"
    ):
        servers({ONE: machines[ONE]}).nodes()


def test_while_the_cluster_of_the_last_run_is_unknown_no_server_is_trusted() -> None:
    asked = servers({ONE: Machine("one")})
    asked.store_error = Misunderstood("the k3s cluster of the last run is unknown")

    assert asked.wrong_cluster_error(ONE, shown_by("the CA")) is asked.store_error
    with pytest.raises(Misunderstood, match="the last run is unknown"):
        asked.read_state()


ALIKE = [
    {ONE: Machine("one")},
    {ONE: Machine("one"), TWO: Machine("two")},
    {ONE: Machine("one"), TWO: Machine("two", ca="")},
]


@pytest.mark.parametrize("machines", ALIKE)
def test_servers_of_one_cluster_agree_and_unresponsive_ones_are_ignored(machines: dict[str, Machine]) -> None:
    servers(machines).check_single_cluster()


def test_a_warning_is_reported_once() -> None:
    said: list[str] = []
    asked = servers({TWO: Machine("two")}, said.append)

    asked.read_state()
    asked.warn_skipped({ONE: "its API does not answer"}, "two")
    asked.warn_once(Problem("moved"))
    asked.warn_once(Problem("moved"))

    passed_over = f"K3S_EXISTING_NODE_IP: skipping {ONE} (SSH to {ONE}: connection refused)"
    assert said == [f"{passed_over}; using two at {TWO} instead", "moved"]


def test_server_of_the_previous_cluster_is_recognized_by_its_ca() -> None:
    asked = servers({})
    asked.known = KnownCluster(ca.cluster_ids(pem("the CA")), (KnownServer("two", "", (ONE, TWO)),), "uid")

    assert asked.wrong_cluster_error(ONE, shown_by("another CA")) is not None
    assert asked.wrong_cluster_error(ONE, shown_by("the CA")) is None
    assert asked.wrong_cluster_error(ONE, shown_by("another CA")) is not None


def test_server_that_lost_its_data_and_started_over_is_not_mistaken_for_the_cluster() -> None:
    asked = servers({})
    asked.known = KnownCluster(ca.cluster_ids(pem("the CA")), uid="uid")

    refused = asked.wrong_cluster_error(ONE, shown_by("the CA", uid="another"))

    assert refused is not None
    assert "but different cluster data" in refused.what
    assert asked.wrong_cluster_error(ONE, shown_by("the CA", uid="uid")) is None


def test_server_is_recognized_after_a_ca_rotation() -> None:
    asked = servers({})
    asked.known = KnownCluster(ca.cluster_ids(pem("the CA")), uid="uid")

    assert asked.wrong_cluster_error(ONE, shown_by("another CA", uid="uid")) is None
    assert asked.ca_hash == ca.cluster_ids(pem("another CA"))[0][:12]


OURS, OTHER = KnownCluster(("aa11", "aa22")), KnownCluster(("bb11",))
READY, STALE = k3s_node("a", system_uuid="u"), k3s_node("a", system_uuid="u", is_ready=False)


@pytest.mark.parametrize(
    ("known", "nodes", "marks", "expected"),
    [
        (None, [], [], True),
        (None, [], [VmMembership("u")], True),
        (None, [], [VmMembership("u", has_role_tag=True)], False),
        (None, [], [VmMembership("u", ca_hash="bb11")], False),
        (None, [], [VmMembership("u", ca_hash="aa22")], True),
        (None, [STALE], [VmMembership("u", has_role_tag=True)], True),
        (None, [STALE], [VmMembership("u", ca_hash="bb11")], False),
        (None, [READY], [VmMembership("u", ca_hash="bb11")], True),
        (None, [READY], [VmMembership("u"), VmMembership("v", ca_hash="bb11")], True),
        (OTHER, [], [], False),
        (OTHER, [], [VmMembership("u")], False),
        (OTHER, [STALE], [VmMembership("u")], False),
        (OTHER, [READY], [VmMembership("u")], True),
        (OTHER, [], [VmMembership("u", forgotten_ca_hash="bb11")], True),
        (OTHER, [], [VmMembership("u", forgotten_ca_hash="cc11")], False),
        (OTHER, [], [VmMembership("u", ca_hash="aa11")], True),
        (OTHER, [], [VmMembership("u", ca_hash="aa11"), VmMembership("v", ca_hash="bb11")], False),
        (OTHER, [], [VmMembership("u", forgotten_ca_hash="bb11"), VmMembership("v", has_role_tag=True)], False),
    ],
)
def test_responding_cluster_is_accepted_only_if_it_matches_the_vms(known, nodes, marks, expected):
    assert is_cluster_of_vms(OURS, nodes, known, marks) == expected


@pytest.mark.parametrize(
    ("nodes", "server_cas", "expected"),
    [
        ([READY], {"u": "bb11", "v": "bb11", "w": "bb11"}, True),
        ([READY], {"u": "bb11", "v": "bb11"}, False),
        ([READY], {"u": "bb11", "v": "bb11", "w": "cc11"}, False),
        ([READY], {"u": "aa11", "v": "bb11", "w": "bb11"}, False),
        ([READY], {"u": "", "v": "", "w": ""}, False),
        ([READY], {"v": "bb11", "w": "bb11", "x": "bb11"}, False),
        ([READY, k3s_node("b", system_uuid="v")], {"u": "bb11", "v": "bb11", "w": "bb11"}, False),
    ],
    ids=["majority", "half", "split", "own-cluster", "forgotten", "other-machine", "rotated-ca"],
)
def test_server_has_started_over_only_if_it_is_alone_and_has_left_a_majority(nodes, server_cas, expected):
    vms = [VmMembership(uuid, ca_hash, has_server_tag=True) for uuid, ca_hash in server_cas.items()]

    assert has_started_over(OURS, nodes, [*vms, VmMembership("agent", "bb11")]) is expected


# --- tokens, and room for a newcomer -----------------------------------------------------------------------------


def test_only_the_tokens_created_for_the_machine_are_revoked() -> None:
    made = (
        "TOKEN TTL EXPIRES USAGES DESCRIPTION\n\nabc123 19m soon auth homelab-a x\ndef456 19m soon auth homelab-ab x\n"
    )
    machine = FakeShell(lambda line, _: done(made if line.endswith("list") else ""))

    delete_token(K3sServer(machine, ONE), "a")

    assert [line.partition(" k3s ")[2] for line in machine.commands] == ["token list", "token delete abc123"]


def test_k3s_without_token_support_needs_no_revocation_and_is_not_an_error() -> None:
    """The answer is that of v1.22.4."""
    machine = FakeShell(lambda *_: CommandResult(3, "", "No help topic for 'token'\n"))

    delete_token(K3sServer(machine, ONE), "a")

    assert len(machine.commands) == 1


def item(name: str) -> dict[str, object]:
    info = {"systemUUID": "u", "kubeletVersion": "v1.33.4+k3s1"}
    return {"metadata": {"name": name}, "status": {"nodeInfo": info}}


@pytest.mark.parametrize(("nodes", "is_deleted"), [((), True), ((item("a"),), False)])
def test_password_is_deleted_only_when_no_node_has_the_name(nodes: tuple[object, ...], is_deleted: bool) -> None:
    machine = Machine("one", nodes=nodes)

    remove_leftovers(servers({ONE: machine}), "a", Role.AGENT)

    deletions = [command for command in machine.commands if "delete secret a.node-password.k3s" in command]
    assert bool(deletions) == is_deleted
    assert all("--wait=false" in command for command in deletions)


# --- the CA ------------------------------------------------------------------------------------------------------


def test_ca_bundle_is_hashed_by_its_root_certificate() -> None:
    first, root = pem("intermediate"), pem("root")

    assert ca.token_hashes(first + root) == ca.fingerprints(root)
    assert len(ca.token_hashes(root)) == 1
    assert ca.token_hashes(root) != ca.fingerprints(root)


def test_cluster_hash_ignores_line_breaks_in_the_ca() -> None:
    root = pem("root" * 30)
    body = root.splitlines()[1]
    as_k3s_writes_it = root.replace(body, "\n".join(textwrap.wrap(body, 64)))

    assert {ca.cluster_ids(root)[0]} == ca.token_hashes(as_k3s_writes_it)
    assert ca.cluster_ids(pem("intermediate") + root)[0] in ca.token_hashes(pem("intermediate") + root)


def test_invalid_certificate_has_no_hash() -> None:
    broken = "-----BEGIN CERTIFICATE-----\nA\n-----END CERTIFICATE-----\n"

    assert ca.cluster_ids(broken) == ()
    assert ca.token_hashes("") == ca.token_hashes(broken) == frozenset()


# --- servers that are VMs ----------------------------------------------------------------------------------------

ROWS = (VmRow(100, "pve1", "a"), VmRow(101, "pve2", "b"), VmRow(102, "pve3", "ct", is_container=True))
MAC = "BC:24:11:00:00:01"


class Guests:
    """Two VMs, with their UUIDs and the addresses that their guest agents report."""

    def __init__(self, addresses: dict[int, str], uuids: dict[int, str]) -> None:
        self.addresses, self.uuids = addresses, uuids

    def cluster_vms(self) -> tuple[VmRow, ...]:
        return ROWS

    def agent_interfaces(self, _node: str, vmid: int) -> tuple[AgentInterface, ...]:
        if vmid not in self.addresses:
            raise Refused("guest agent", "QEMU guest agent is not running", status=500)
        return (AgentInterface("eth0", MAC, (self.addresses[vmid],)),)

    def vm_config(self, _node: str, vmid: int) -> VmConfig:
        return VmConfig({"net0": f"virtio={MAC}", "smbios1": f"uuid={self.uuids.get(vmid, '')}"})


def found(guests: Guests, addresses: set[str], uuids: set[str]) -> list[tuple[str, str]]:
    pve = cast(Proxmox, guests)
    return [(server.where, server.address) for server in GuestAgentDiscovery(pve).find(addresses, uuids)]


def test_vm_that_holds_the_address_is_found() -> None:
    assert found(Guests({100: ONE}, {}), {ONE}, set()) == [("VM 100 on pve1 (through the guest agent)", ONE)]


def test_address_claimed_by_two_vms_matches_neither() -> None:
    assert found(Guests({100: ONE, 101: ONE}, {}), {ONE}, set()) == []


def test_vm_that_moved_is_found_by_its_uuid() -> None:
    guests = Guests({100: TWO, 101: "192.0.2.9"}, {100: "u"})

    assert found(guests, {ONE}, {"u"}) == [("VM 100 on pve1 (through the guest agent)", TWO)]


def test_k3s_agent_is_not_asked_in_the_search_for_a_server() -> None:
    class WithAgent(Guests):
        def cluster_vms(self) -> tuple[VmRow, ...]:
            return (ROWS[0], ROWS[1]._replace(tags=frozenset({TAG_AGENT})))

    guests = WithAgent({100: ONE, 101: TWO}, {})

    assert found(guests, {ONE, TWO}, set()) == [("VM 100 on pve1 (through the guest agent)", ONE)]


def test_no_vm_counts_as_a_server_if_proxmox_cannot_be_queried() -> None:
    class Silent(Guests):
        def cluster_vms(self) -> tuple[VmRow, ...]:
            raise Unreachable("GET /cluster/resources", "no node is reached")

    assert found(Silent({}, {}), {ONE}, set()) == []


@pytest.mark.parametrize(
    ("stderr", "reason"),
    [
        ("sudo-rs: interactive authentication is required", "sudo requires a password"),
        ("sudo: I'm sorry anna. I'm afraid I can't do that", "this user may not use sudo"),
        (
            "env: 'k3s': No such file or directory\nenv: use -[v]S to pass options in shebang lines",
            "env: 'k3s': No such file or directory",
        ),
    ],
)
def test_errors_of_the_rust_tools_give_the_real_reason(stderr: str, reason: str) -> None:
    machine = FakeShell(lambda *_: done(stderr=f"{stderr}\n", exit_code=1), "one")

    with pytest.raises((NodeFailed, Refused)) as failed:
        K3sServer(machine, ONE).nodes()

    assert failed.value.why.endswith(reason)


@pytest.mark.parametrize(
    ("stderr", "agent_address", "is_used"),
    [
        pytest.param("The connection to the server 127.0.0.1:6443 was refused", ONE, False, id="k3s is starting"),
        pytest.param("The connection to the server 127.0.0.1:6443 was refused", THREE, True, id="VM has moved"),
        pytest.param("sudo: a password is required", ONE, True, id="sudo fails"),
    ],
)
def test_guest_agent_is_used_only_where_it_can_do_more_than_ssh(stderr: str, agent_address: str, is_used: bool) -> None:
    class Agents:
        def find(self, _addresses: object, _uuids: object) -> list[K3sServer]:
            return [K3sServer(Machine("one"), agent_address)]

    warnings: list[str] = []
    pool = servers({ONE: cast(Machine, FakeShell(lambda *_: CommandResult(1, "", stderr), "one"))}, warnings.append)
    pool.known = KnownCluster(ca.cluster_ids(pem("the CA")), (KnownServer("one", "uuid", (ONE,)),), "uid of the CA")
    pool.guests = cast(GuestAgentDiscovery, Agents())

    with nullcontext() if is_used else pytest.raises(HomelabError):
        pool.read_state()

    assert bool(warnings) == is_used


KEY_REFUSED = KeyRefused("SSH", "authentication failed", "", user="ubuntu", public_key="", commands=())
NO_AGENT = Refused("guest agent", "QEMU guest agent is not running", status=500)


def only_server(over_ssh: Machine, through_agent: Machine) -> ServerPool:
    """Return the pool of a cluster with one server, which each route reaches unless it has a `failure`."""

    def connect(_address: str) -> Shell:
        if isinstance(over_ssh.failure, Unreachable):
            raise over_ssh.failure
        return over_ssh

    pve = Mock(agent_exec=lambda _node, _vmid, argv, **_: through_agent.run(argv))
    pool = servers({})
    pool.config = pool.config._replace(existing_servers=(ONE,))
    pool.connect = _connecting(connect)
    pool.guests = Mock(find=lambda *_: [K3sServer(GuestAgentShell(pve, "pve1", 100), ONE)])
    pool.guests.command_to_add_key.return_value = ""
    return pool


@pytest.mark.parametrize(
    ("before", "after", "uses_agent"),
    [
        pytest.param((KEY_REFUSED, None), (None, NO_AGENT), False, id="new OS has the key, but no agent"),
        pytest.param((None, NO_AGENT), (KEY_REFUSED, None), True, id="old OS has the agent, but not the key"),
    ],
)
def test_only_server_is_reached_by_the_other_route_after_its_os_has_changed(before, after, uses_agent) -> None:
    over_ssh, through_agent = Machine("one"), Machine("one")
    over_ssh.failure, through_agent.failure = before
    pool = only_server(over_ssh, through_agent)
    assert pool.read_state()[0].uses_guest_agent != uses_agent

    over_ssh.failure, through_agent.failure = after

    assert pool.read_state()[0].uses_guest_agent == uses_agent


@pytest.mark.parametrize(
    ("ssh_failure", "agent_failure"),
    [
        pytest.param(None, K3sFailed("k3s", "it is down", status=1), id="SSH would ask the same k3s"),
        pytest.param(KEY_REFUSED, NO_AGENT, id="no route is left"),
    ],
)
def test_failure_through_the_guest_agent_is_raised_if_ssh_cannot_help(ssh_failure, agent_failure) -> None:
    over_ssh, through_agent = Machine("one", failure=KEY_REFUSED), Machine("one")
    pool = only_server(over_ssh, through_agent)
    pool.read_state()

    over_ssh.failure, through_agent.failure = ssh_failure, agent_failure

    with pytest.raises(type(agent_failure), match=agent_failure.why):
        pool.nodes()


@pytest.mark.parametrize(("addresses", "answering"), [((ONE,), ONE), ((ONE, TWO), TWO)])
def test_lost_connection_is_waited_for_only_if_no_other_server_responds(
    addresses: tuple[str, ...], answering: str
) -> None:
    pool = servers({address: Machine(address) for address in addresses})
    history = LoginHistory(SteppingClock())
    history.record_login(SshTarget(ONE))
    attempts = {ONE: Mock(side_effect=[Unreachable("SSH"), ONE]), TWO: Mock(return_value=TWO)}

    assert pool.ask(lambda server: history.retry(SshTarget(server.address), attempts[server.address])) == answering


def test_diagnosed_servers_are_not_asked_until_the_pass_is_over() -> None:
    machines = {ONE: Machine("one"), TWO: Machine("two")}
    members = (KnownServer("one", "1", (ONE,)), KnownServer("two", "2", (TWO,)))
    known = KnownCluster(ca.cluster_ids(pem("the CA")), members)
    with_one_left, with_none_left = (servers(machines, known=known) for _ in range(2))

    with with_one_left.avoiding({"one": "it is frozen"}):
        assert with_one_left.read_state()[0].address == TWO
    with with_none_left.avoiding({"one": "it is frozen", "two": "pve2 is offline"}), pytest.raises(NoServerLeft):
        with_none_left.nodes()

    assert machines[ONE].commands == []
    assert with_none_left.read_state()[0].address == ONE


def answering(results: dict[str, CommandResult | HomelabError]) -> Machine:
    """Return a server that gives these results for the commands that contain their keys."""
    usual = Machine("server")

    def respond(line: str, _: bytes) -> CommandResult:
        result = next((result for text, result in results.items() if text in line), None)
        if isinstance(result, HomelabError):
            raise result
        return result or usual.run(shlex.split(line))

    return cast(Machine, FakeShell(respond, "server"))


def test_server_whose_cluster_uid_cannot_be_read_is_not_accused_of_having_lost_its_data() -> None:
    said: list[str] = []
    busy = answering({"namespace": done(stderr="etcdserver: request timed out", exit_code=1)})

    servers({ONE: Machine("one"), TWO: busy}, said.append).check_single_cluster()

    assert said == []


@pytest.mark.parametrize(
    ("interfaces", "has_moved"),
    [
        (done(json.dumps([{"ifname": "eth0", "addr_info": [{"local": ONE}]}])), True),
        (done(json.dumps([{"ifname": "eth0", "addr_info": [{"local": THREE}]}])), False),
        (TimedOut("ip", "no answer"), False),
    ],
    ids=["new address", "old address", "unknown"],
)
def test_old_addresses_are_suggested_only_if_a_failing_server_has_certainly_lost_its_own(
    interfaces: CommandResult | HomelabError, has_moved: bool
) -> None:
    known = KnownCluster(ca.cluster_ids(pem("the CA")), (KnownServer("one", "uuid", (THREE,)),))
    failing = answering({"ip -j": interfaces, "get nodes": done(stderr="connection refused", exit_code=1)})

    with pytest.raises(Unreachable, match="cannot query any k3s server") as failed:
        servers({ONE: failing}, known=known).nodes()

    assert (f"If the servers have new addresses ({ONE})" in failed.value.cure) is has_moved


@pytest.mark.parametrize(
    ("members", "is_server"),
    [
        ('{"members": [{"ID": 1, "name": "old-1a2b3c4d"}]}', False),
        ('{"members": [{"name": "old-1a2b3c4d"}]}', True),
        ("<html>", True),
    ],
    ids=["not a member", "etcd does not respond", "malformed"],
)
def test_unlabelled_node_counts_as_a_server_unless_etcd_says_otherwise(members: str, is_server: bool) -> None:
    labelled = item("old") | {"metadata": {"name": "old", "labels": {ETCD: "true"}}}
    machine = answering({"get nodes": done(json.dumps({"items": [labelled, item("new")]})), "/db/info": done(members)})

    _, new = K3sServer.on(machine).nodes()

    assert (new.is_server, new.is_etcd, new.is_etcd_voter) == (is_server, is_server, False)


def test_missing_kubeconfig_is_reported_with_a_command_to_look_for_it() -> None:
    missing = "cat: /etc/rancher/k3s/k3s.yaml: No such file or directory"

    with pytest.raises(Refused, match="cannot read the kubeconfig") as refused:
        K3sServer.on(answering({"cat": done(stderr=missing, exit_code=1)})).kubeconfig()

    assert refused.value.why.endswith(missing)
    assert "sudo ls -l /etc/rancher/k3s/k3s.yaml" in refused.value.cure


@pytest.mark.parametrize("stderr", ["bash: line 1: sudo: command not found", "sh: 1: sudo: not found"])
def test_missing_sudo_is_reported_with_the_command_to_install_it(stderr: str) -> None:
    with pytest.raises(NodeFailed, match="sudo is not installed") as refused:
        K3sServer.on(answering({"sudo": done(stderr=stderr, exit_code=127)})).nodes()

    assert "apt install sudo" in refused.value.cure
