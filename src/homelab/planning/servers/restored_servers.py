"""Judges all servers of an etcd cluster together, after some were restored or rolled back in Proxmox. Pure.

A restored server must never start as its old member beside others. etcd then hangs, or silently holds different data on
each member, and a restored majority can overwrite the only current copy.
"""

from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from enum import Enum, auto
from typing import NamedTuple

from homelab.errors import Problem, join_hints, run_hint
from homelab.model import TAG_SERVER, K3sFacts, KnownServer, NodeFacts, Verdict, VmFacts
from homelab.model.k3s import has_quorum
from homelab.planning.specification.data_disk import is_from_backup
from homelab.runtime.invocation import command

FROM_SERVER = "restore --rollback --from-server"


class State(Enum):
    """What is known about a server's machine."""

    WORKING = auto()
    """It runs, and k3s reports nothing against it."""
    NOT_READY = auto()
    EXCLUDED = auto()
    """It runs, but the restored servers do not know it."""
    OFF = auto()
    UNREACHABLE = auto()
    DELETED = auto()


class Server(NamedTuple):
    """A machine that is, or may be, a member of etcd."""

    name: str
    state: State
    is_restored: bool = False
    vm: VmFacts | None = None

    @property
    def is_running(self) -> bool:
        return self.state in (State.WORKING, State.NOT_READY, State.EXCLUDED)


class Way(Enum):
    """How the cluster gets members that agree."""

    ACCEPT = auto()
    """All members run and have the same data."""
    REJOIN = auto()
    """A majority works and can be trusted, so the others join it as new members."""
    START_OTHERS = auto()
    """The servers that were not restored are a majority, and have to run without the restored ones first."""
    ROLL_BACK = auto()
    """No majority can be trusted, so the cluster continues from the database of one server."""


class Judgement(NamedTuple):
    """The way out, and what it means for each server, by name."""

    way: Way
    trusted: Collection[str]
    """The servers that were found to have the cluster's data."""
    held: Mapping[str, Problem]
    """The servers that must be left as they are. A restored one that only has to rejoin is not among them."""


def is_restored(node: NodeFacts) -> bool:
    return bool(node.vm and node.past.data_disk and is_from_backup(node.vm.config, node.past.data_disk, None))


def list_servers(nodes: Sequence[NodeFacts], k3s_facts: K3sFacts, remembered: Iterable[KnownServer]) -> list[Server]:
    """Return the machines that are or may be members of etcd.

    If k3s does not answer, the servers that earlier runs have seen take the place of its list. VMs with the server tag
    are added in that case, and also if k3s lists only restored servers, because its list is then as old as they are.
    """
    by_name = {node.config.vm_name: node for node in nodes}
    names = {member.name for member in k3s_facts.nodes if member.is_etcd}
    if not k3s_facts.is_known:
        removed = {
            name for name, node in by_name.items() if node.verdict is Verdict.ABSENT and not node.config.is_enabled
        }
        names = {server.name for server in remembered} - removed

    if not k3s_facts.is_known or (names and all(name in by_name and is_restored(by_name[name]) for name in names)):
        names |= {name for name, node in by_name.items() if _is_tagged_server(node)}
    return [_describe_server(name, by_name.get(name), k3s_facts) for name in sorted(names)]


def _is_tagged_server(node: NodeFacts) -> bool:
    is_settled = node.config.is_enabled and node.verdict is not Verdict.UNFINISHED
    return is_settled and node.vm is not None and TAG_SERVER in node.vm.config.tags


def _describe_server(name: str, node: NodeFacts | None, k3s_facts: K3sFacts) -> Server:
    member = k3s_facts.node(name)
    is_ready = member is not None and member.is_ready
    if node is None or node.vm is None:
        missing = State.DELETED if node and node.verdict is Verdict.ABSENT else State.UNREACHABLE
        return Server(name, State.WORKING if is_ready else missing)

    if not node.vm.is_running:
        state = State.OFF
    elif is_ready or not k3s_facts.is_known:
        state = State.WORKING
    else:
        state = State.NOT_READY if member else State.EXCLUDED
    return Server(name, state, is_restored(node), node.vm)


def find_majority(hashes: Mapping[str, str], server_count: int) -> set[str]:
    """Return the servers that have the same hash if they are a majority, and otherwise none."""
    counts = Counter(hashes.values())
    return {name for name, value in hashes.items() if has_quorum(counts[value], server_count)}


def judge(servers: Sequence[Server], hashes: Mapping[str, str]) -> Judgement:
    """Return the way out for several servers, of which at least one is restored.

    `hashes` has the hash of each server's etcd data by name, and lacks those that are unknown.
    """
    agreeing = find_majority(hashes, len(servers))
    if len(agreeing) == len(servers):
        return Judgement(Way.ACCEPT, agreeing, {})
    if working := _find_current_majority(servers, hashes):
        return Judgement(Way.REJOIN, working, {})

    # A majority that includes restored servers counts only if each of the others is a VM that was read, or is deleted.
    others = [server for server in servers if server.name not in agreeing]
    if agreeing and all(server.vm or server.state is State.DELETED for server in others):
        outsiders = (server.name for server in others if server.vm and not server.is_restored)
        return Judgement(Way.REJOIN, agreeing, {name: _describe_outsider(name) for name in outsiders})
    return _judge_without_majority(servers)


def _find_current_majority(servers: Sequence[Server], hashes: Mapping[str, str]) -> set[str]:
    """Return the working servers that were not restored, if they are a majority that is not known to disagree."""
    working = {server.name for server in servers if server.state is State.WORKING and not server.is_restored}
    known_hashes = {hashes[name] for name in working if name in hashes}
    return working if has_quorum(len(working), len(servers)) and len(known_hashes) <= 1 else set()


def _judge_without_majority(servers: Sequence[Server]) -> Judgement:
    """Decide when no running majority can be trusted. While a restored server runs, all servers are held."""
    current = [server for server in servers if not server.is_restored]
    restored = [server for server in servers if server.is_restored]
    is_restored_running = any(server.is_running for server in restored)
    available = [server for server in current if server.is_running or server.state is State.OFF]
    may_have_mixed = is_restored_running and any(server.state in (State.WORKING, State.NOT_READY) for server in current)

    if has_quorum(len(available), len(servers)) and not may_have_mixed:
        way, cure = Way.START_OTHERS, _suggest_start(restored, available)
    else:
        way, cure = Way.ROLL_BACK, _suggest_rollback(servers)

    verb = "was" if len(restored) == 1 else "were"
    why = f"{_join_names(restored)} {verb} restored from a backup, snapshot or replica, and stale data can corrupt etcd"
    problem = Problem("the k3s servers may have different data", why, cure)
    return Judgement(way, (), {server.name: problem for server in (servers if is_restored_running else restored)})


def rollback_hint() -> str:
    return run_hint("To continue from the server that has the newest data, run:", command(FROM_SERVER))


def _describe_outsider(name: str) -> Problem:
    """Return the problem of a server that was not restored, and is outside the majority that runs on restored data."""
    cure = join_hints(
        run_hint(f"To return the cluster to the data of {name}, run:", command(FROM_SERVER, name)),
        run_hint("To keep the data of the other servers instead, run:", command("rebuild", name)),
    )
    why = "the cluster runs on data that was restored from a backup or snapshot, which would overwrite it"
    return Problem("it may have the only current etcd data", why, cure)


def _suggest_start(restored: Sequence[Server], current: Sequence[Server]) -> str:
    running = [server.vm for server in restored if server.vm and server.is_running]
    return join_hints(
        *(
            run_hint(f"First shut down {vm.config.name}. On {vm.node}, run:", f"qm shutdown {vm.vmid}")
            for vm in running
        ),
        run_hint(
            "Start the servers that have current data:",
            command("start", *(server.name for server in current if server.vm)),
        ),
        run_hint("Then let each restored server join them:", *(command("rebuild", server.name) for server in restored)),
    )


def _suggest_rollback(servers: Sequence[Server]) -> str:
    hints = [rollback_hint()]
    if unreachable := [server for server in servers if server.state is State.UNREACHABLE]:
        hints.insert(0, f"If you can, first bring back {_join_names(unreachable)}, which may have newer data.")
    elif all(server.is_running for server in servers):
        hints.insert(0, "If the servers have only just started, try again in a few minutes.")
    elif all(server.is_restored and server.state is State.OFF for server in servers):
        vms = [server.vm for server in servers if server.vm]
        places = ", ".join(f"{vm.vmid} on {vm.node}" for vm in vms)
        text = f"Only if all copies were made during the same stop of all servers, start them instead ({places}):"
        hints.append(run_hint(text, *(f"qm start {vm.vmid}" for vm in vms)))
    return join_hints(*hints, run_hint("To look for a backup with newer data, run:", command("backup --list")))


def _join_names(servers: Iterable[Server]) -> str:
    return ", ".join(server.name for server in servers)
