"""Parses what Kubernetes and etcd list: Nodes, other objects, and members."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, NamedTuple

from homelab.errors import Misunderstood
from homelab.k3s_manager.cluster import k3s_config
from homelab.model import K3sNode
from homelab.runtime import safe_json
from homelab.state.vm_notes import read_stamp

LOOK = "on that machine: sudo k3s kubectl get nodes; is it a k3s server that works?"
CONTROL_PLANE = "node-role.kubernetes.io/control-plane"
ETCD = "node-role.kubernetes.io/etcd"
NODE_ARGUMENTS = "k3s.io/node-args"
AGENT_ARGUMENTS = re.compile(r'\[("-[^"]*",)*"agent"')
"""How that annotation begins on an agent: options of k3s itself may stand before the command."""
UNHEALTHY = "Unhealthy"
"""Reason of the condition EtcdIsVoter=False if a voter does not answer. Learners and non-members have other reasons."""
TELLS_VOTES_FROM = {25: 16, 26: 11, 27: 8, 28: 4}
"""The first patch of each minor version of k3s that sets that condition (November 2023); all later ones do."""
Document = Mapping[str, Any]
"""An object of Kubernetes."""


@contextmanager
def understanding(what: str) -> Iterator[None]:
    """Raise Misunderstood if `what` lacks something that it should have, so that nothing is overlooked."""
    try:
        yield
    except (KeyError, TypeError, AttributeError, ValueError) as error:
        raise Misunderstood(f"{what} is not understood", f"{type(error).__name__}: {error}", LOOK) from error


def parse_items(text: str | bytes, where: str) -> list[Document]:
    """Parse the output of `kubectl get ... -o json`."""
    with understanding(f"{where}: the list of objects"):
        return [dict(item) for item in safe_json.read(text)["items"]]


def parse_nodes(text: str | bytes, where: str) -> tuple[K3sNode, ...]:
    """Parse the output of `kubectl get nodes -o json`."""
    with understanding(f"{where}: the list of Nodes"):
        return tuple(_node(item) for item in safe_json.read(text)["items"])


def parse_uid(text: str | bytes, where: str) -> str:
    """The metadata.uid of one object in JSON."""
    with understanding(f"{where}: an object of Kubernetes"):
        return _text(_fields(safe_json.read(text)["metadata"]), "uid")


def _node(item: Mapping[str, Any]) -> K3sNode:
    metadata = item["metadata"]
    status = item["status"]
    labels = _fields(metadata.get("labels", {}))
    info = _fields(status["nodeInfo"])
    annotations = _fields(metadata.get("annotations") or {})
    conditions = {_text(one, "type"): {**one, "status": _text(one, "status")} for one in status.get("conditions", [])}
    ready = conditions.get("Ready", {})
    voter = conditions.get("EtcdIsVoter", {})
    is_voter = voter.get("status") == "True"
    is_unhealthy = voter.get("reason") == UNHEALTHY
    version = _text(info, "kubeletVersion")
    votes_untold = ETCD in labels and not voter and not _tells_votes(version)
    return K3sNode(
        name=_text(metadata, "name"),
        is_ready=ready.get("status") == "True" and "deletionTimestamp" not in metadata,
        system_uuid=_text(info, "systemUUID").lower(),
        version=version,
        is_server=CONTROL_PLANE in labels,
        is_etcd=ETCD in labels,
        is_etcd_voter=is_voter or is_unhealthy or votes_untold,
        addresses=tuple(_text(address, "address") for address in status.get("addresses", [])),
        boot_id=_text({"bootID": "", **info}, "bootID"),
        is_cordoned=bool(_fields(item.get("spec", {})).get("unschedulable")),
        is_etcd_healthy=not is_unhealthy,
        voting_since=read_stamp(str(voter.get("lastTransitionTime"))) if is_voter else None,
        not_ready_since=None if ready.get("status") == "True" else read_stamp(str(ready.get("lastTransitionTime"))),
        labels={key: _text(labels, key) for key in labels},
        taints=tuple(map(_taint, _fields(item.get("spec", {})).get("taints") or ())),
        is_being_deleted="deletionTimestamp" in metadata,
        settings=_settings(annotations),
        is_started_as_agent=AGENT_ARGUMENTS.match(str(annotations.get(NODE_ARGUMENTS))) is not None,
    )


def _tells_votes(version: str) -> bool:
    """Does a server of this release say whether it votes? Else each member of etcd counts, for its quorum too."""
    numbers = re.match(r"v1\.(\d{1,3})\.(\d{1,3})", version)
    if numbers is None:
        return True
    minor, patch = map(int, numbers.groups())
    return minor >= min(TELLS_VOTES_FROM) and patch >= TELLS_VOTES_FROM.get(minor, 0)


def _settings(annotations: Mapping[str, Any]) -> Mapping[str, object] | None:
    """What k3s was started with. None if that is not noted, or not understood."""
    try:
        arguments = safe_json.read(_text(annotations, NODE_ARGUMENTS))
        variables = _fields(safe_json.read(_text({"k3s.io/node-env": "{}", **annotations}, "k3s.io/node-env")))
        return k3s_config.running_settings(
            [str(one) for one in arguments], {key: str(variables[key]) for key in variables}
        )
    except (ValueError, KeyError, TypeError):
        return None


def _taint(fields: Mapping[str, Any]) -> str:
    """As kubectl takes it: `key=value:effect`."""
    value = f"={fields['value']}" if fields.get("value") else ""
    return f"{_text(fields, 'key')}{value}:{_text(fields, 'effect')}"


class EtcdMember(NamedTuple):
    """A member of etcd. k3s names it `<node>-<8 hex digits>`; it has no name before its first start.

    `urls` are its peer and client URLs.
    """

    name: str
    is_learner: bool = False
    urls: tuple[str, ...] = ()
    has_id: bool = True

    @property
    def node(self) -> str:
        """The name of the member's Node."""
        return self.name.rpartition("-")[0]


def parse_members(text: str | bytes, where: str) -> tuple[EtcdMember, ...]:
    """Parse the response of /db/info. A cluster with SQLite lists no members."""
    with understanding(f"{where}: the list of etcd members"):
        return tuple(_member(_fields(member)) for member in safe_json.read(text)["members"])


def _member(fields: Mapping[str, Any]) -> EtcdMember:
    urls = (*fields.get("peerURLs", ()), *fields.get("clientURLs", ()))
    name = _text({"name": "", **fields}, "name")
    is_learner = fields.get("isLearner") is True
    return EtcdMember(name, is_learner, tuple(map(str, urls)), bool(fields.get("ID")))


def without_role(nodes: Sequence[K3sNode]) -> set[str]:
    """The Nodes that may be members of etcd, and do not say so: k3s labels a new server 30 s after it is Ready."""
    if not any(node.is_etcd for node in nodes):
        return set()
    open_roles = (node for node in nodes if "+k3s" in node.version and not (node.is_etcd or node.is_started_as_agent))
    return {node.name for node in open_roles if not (node.settings or {}).get("disable-etcd")}


def with_roles(nodes: Sequence[K3sNode], members: Sequence[EtcdMember] | None) -> tuple[K3sNode, ...]:
    """The Nodes, with those `without_role` as servers that are not healthy yet, if they are among etcd's `members`.

    None: the members are unknown, so that each of them may be one.
    """
    names = without_role(nodes)
    servers = names if members is None else names & {member.node for member in members}
    voters = {member.node for member in members or () if not member.is_learner}
    return tuple(
        node._replace(is_server=True, is_etcd=True, is_etcd_voter=node.name in voters, is_etcd_healthy=False)
        if node.name in servers
        else node
        for node in nodes
    )


def _fields(value: Any) -> Mapping[str, Any]:
    if not isinstance(value, Mapping):
        raise TypeError(f"fields, not {type(value).__name__}")
    return value


def _text(fields: Mapping[str, Any], key: str) -> str:
    value = fields[key]
    if not isinstance(value, str):
        raise TypeError(f"{key} is no text but {type(value).__name__}")
    return value
