"""Parses the output of Kubernetes and etcd: Nodes, other objects, and etcd members."""

import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, NamedTuple

from homelab.errors import Misunderstood, run_hint
from homelab.k3s_manager.cluster import cni, k3s_config
from homelab.model import K3sNode
from homelab.runtime import safe_json
from homelab.state.vm_notes import format_time, parse_time

CHECK_SERVER_CURE = run_hint(
    "Check that the machine is a working k3s server. On that machine, run:", "sudo k3s kubectl get nodes"
)
CONTROL_PLANE = "node-role.kubernetes.io/control-plane"
ETCD = "node-role.kubernetes.io/etcd"
NODE_ARGUMENTS = "k3s.io/node-args"
AGENT_ARGUMENTS = re.compile(r'\[("-[^"]*",)*"agent"')
"""Matches the start of that annotation on an agent. Global k3s options may precede the subcommand."""
STOP_MARK = "homelab/stopped"
"""The annotation that `stop` sets, because a VM's notes cannot be read while its host is off."""
CORDON_MARK = "homelab/cordoned"
"""The annotation with the time, on the cluster's clock, at which homelab was about to drain the node."""
CORDON_DELAY_S = 120
"""A cordon that began this much later than its mark is a user's, who has lifted homelab's in between."""
UNHEALTHY = "Unhealthy"
"""Reason of the condition EtcdIsVoter=False if a voter does not answer. Learners and non-members have other reasons."""
VOTER_CONDITION_SINCE = {25: 16, 26: 11, 27: 8, 28: 4}
"""For each k3s minor version, the first patch release that sets EtcdIsVoter (November 2023). Later ones all do."""
KubeObject = Mapping[str, Any]
"""A Kubernetes object."""


@contextmanager
def parse_errors_for(what: str) -> Iterator[None]:
    """Convert errors from missing or malformed fields of `what` into Misunderstood, so that nothing is overlooked."""
    try:
        yield
    except (KeyError, TypeError, AttributeError, ValueError) as error:
        raise Misunderstood(f"cannot parse {what}", f"{type(error).__name__}: {error}", CHECK_SERVER_CURE) from error


def parse_items(text: str | bytes, where: str) -> list[KubeObject]:
    """Parse the output of `kubectl get ... -o json`."""
    with parse_errors_for(f"the list of objects from {where}"):
        return [dict(item) for item in safe_json.read(text)["items"]]


def parse_heartbeat(leases: Sequence[KubeObject], node: str) -> float | None:
    """Return when the Node's kubelet last renewed its Lease, in Unix seconds by its own clock, or None if unknown."""
    with parse_errors_for("the Leases of the k3s nodes"):
        renewed = next((lease["spec"].get("renewTime") for lease in leases if lease["metadata"]["name"] == node), None)
        return parse_time(f"{renewed[:19]}Z") if renewed else None  # without the microseconds


def parse_pod_page(text: str | bytes, where: str) -> tuple[list[KubeObject], str]:
    """Parse one page of a PodList from the API. Return its pods and the token of the next page, or "" for the last."""
    with parse_errors_for(f"the list of pods from {where}"):
        page = safe_json.read(text)
        pods: list[KubeObject] = [{"kind": "Pod", **item} for item in page["items"]]
        return pods, str(_as_mapping(page.get("metadata", {})).get("continue") or "")


def parse_nodes(text: str | bytes, where: str) -> tuple[K3sNode, ...]:
    """Parse the output of `kubectl get nodes -o json`."""
    with parse_errors_for(f"the list of k3s nodes from {where}"):
        items = safe_json.read(text)["items"]
        nodes = [_parse_node(item) for item in items]
        if any(map(cni.has_had_cni, items)):
            return tuple(nodes)
        return cni.mark_nodes_awaiting_cni(
            nodes, {item["metadata"]["name"] for item in items if cni.lacks_network(item)}
        )


def parse_uid(text: str | bytes, where: str) -> str:
    """Return the metadata.uid of one object in JSON."""
    with parse_errors_for(f"a Kubernetes object from {where}"):
        return _get_string(_as_mapping(safe_json.read(text)["metadata"]), "uid")


def _parse_node(item: Mapping[str, Any]) -> K3sNode:
    metadata = item["metadata"]
    status = item["status"]
    labels = _as_mapping(metadata.get("labels", {}))
    info = _as_mapping(status["nodeInfo"])
    annotations = _as_mapping(metadata.get("annotations") or {})

    conditions = {
        _get_string(condition, "type"): {**condition, "status": _get_string(condition, "status")}
        for condition in status.get("conditions", [])
    }
    ready = conditions.get("Ready", {})
    voter = conditions.get("EtcdIsVoter", {})
    is_voter = voter.get("status") == "True"
    is_unhealthy = voter.get("reason") == UNHEALTHY
    version = _get_string(info, "kubeletVersion")
    is_presumed_voter = ETCD in labels and not voter and not _reports_voter_status(version)

    return K3sNode(
        name=_get_string(metadata, "name"),
        is_ready=ready.get("status") == "True" and "deletionTimestamp" not in metadata,
        system_uuid=_get_string(info, "systemUUID").lower(),
        version=version,
        is_server=CONTROL_PLANE in labels,
        is_etcd=ETCD in labels,
        is_etcd_voter=is_voter or is_unhealthy or is_presumed_voter,
        addresses=tuple(_get_string(address, "address") for address in status.get("addresses", [])),
        boot_id=_get_string(info, "bootID", ""),
        os_name=str(info.get("osImage", "")),
        is_cordoned=bool(_as_mapping(item.get("spec", {})).get("unschedulable")),
        is_etcd_healthy=not is_unhealthy,
        voting_since=parse_time(str(voter.get("lastTransitionTime"))) if is_voter else None,
        not_ready_since=None if ready.get("status") == "True" else parse_time(str(ready.get("lastTransitionTime"))),
        labels={key: _get_string(labels, key) for key in labels},
        taints=tuple(map(_format_taint, _as_mapping(item.get("spec", {})).get("taints") or ())),
        uid=str(metadata.get("uid", "")),
        ready_since=parse_time(str(ready.get("lastTransitionTime"))) if ready.get("status") == "True" else None,
        is_being_deleted="deletionTimestamp" in metadata,
        created_at=parse_time(str(metadata.get("creationTimestamp"))),
        settings=_parse_settings(annotations),
        stopped_at=_parse_stop_mark(str(annotations.get(STOP_MARK)), str(info.get("bootID"))),
        is_started_as_agent=AGENT_ARGUMENTS.match(str(annotations.get(NODE_ARGUMENTS))) is not None,
        flannel=cni.parse_flannel_peer(annotations, _as_mapping(item.get("spec", {}))),
        cordoned_since=_parse_cordon_time(_as_mapping(item.get("spec", {}))),
        has_marked_cordon=_is_cordon_marked(str(annotations.get(CORDON_MARK)), _as_mapping(item.get("spec", {}))),
    )


def _parse_cordon_time(spec: Mapping[str, Any]) -> float | None:
    """Return when the node was cordoned, or None if it is not cordoned or the time is unknown.

    Kubernetes gives a cordoned node a taint, and notes when it did. Source: SwapNodeControllerTaint.
    """
    taints = (taint for taint in spec.get("taints") or () if taint["key"] == "node.kubernetes.io/unschedulable")
    taint = next(taints, None)
    return parse_time(str(taint.get("timeAdded"))) if taint and spec.get("unschedulable") else None


def _is_cordon_marked(mark: str, spec: Mapping[str, Any]) -> bool:
    """Return whether the node's present cordon is the one that homelab announced with CORDON_MARK."""
    marked_at = parse_time(mark)
    if marked_at is None or not spec.get("unschedulable"):
        return False
    return (_parse_cordon_time(spec) or marked_at) <= marked_at + CORDON_DELAY_S


def format_stop_mark(stopped_at: float, boot_id: str) -> str:
    """Return the value of STOP_MARK. It has the boot ID, so that a leftover mark cannot excuse a later outage."""
    return f"{format_time(stopped_at)}/{boot_id}"


def _parse_stop_mark(mark: str, boot_id: str) -> float | None:
    stopped_at, _, marked_boot_id = mark.partition("/")
    return parse_time(stopped_at) if marked_boot_id == boot_id else None


def _reports_voter_status(version: str) -> bool:
    """Check whether this release sets EtcdIsVoter. If not, every etcd member counts as a voter, also for quorum."""
    numbers = re.match(r"v1\.(\d{1,3})\.(\d{1,3})", version)
    if numbers is None:
        return True
    minor, patch = map(int, numbers.groups())
    return minor >= min(VOTER_CONDITION_SINCE) and patch >= VOTER_CONDITION_SINCE.get(minor, 0)


def _parse_settings(annotations: Mapping[str, Any]) -> Mapping[str, object] | None:
    """Return the settings that k3s was started with, or None if the annotations are missing or malformed."""
    try:
        arguments = safe_json.read(_get_string(annotations, NODE_ARGUMENTS))
        variables = _as_mapping(safe_json.read(_get_string(annotations, "k3s.io/node-env", "{}")))
        return k3s_config.parse_running_settings(
            [str(argument) for argument in arguments], {key: str(variables[key]) for key in variables}
        )
    except (ValueError, KeyError, TypeError):
        return None


def _format_taint(fields: Mapping[str, Any]) -> str:
    """Format a taint the way kubectl accepts it: `key=value:effect`."""
    value = f"={fields['value']}" if fields.get("value") else ""
    return f"{_get_string(fields, 'key')}{value}:{_get_string(fields, 'effect')}"


class EtcdMember(NamedTuple):
    """A member of the etcd cluster."""

    name: str
    """`<node>-<8 hex digits>`, or empty before the member's first start."""
    is_learner: bool = False
    urls: tuple[str, ...] = ()
    """Its peer and client URLs."""
    has_id: bool = True

    @property
    def node(self) -> str:
        """The name of the member's Node."""
        return self.name.rpartition("-")[0]


def parse_members(text: str | bytes, where: str) -> tuple[EtcdMember, ...]:
    """Parse the response of /db/info. A cluster with SQLite lists no members."""
    with parse_errors_for(f"the list of etcd members from {where}"):
        return tuple(_parse_member(_as_mapping(member)) for member in safe_json.read(text)["members"])


def _parse_member(fields: Mapping[str, Any]) -> EtcdMember:
    urls = (*fields.get("peerURLs", ()), *fields.get("clientURLs", ()))
    name = _get_string(fields, "name", "")
    is_learner = fields.get("isLearner") is True
    return EtcdMember(name, is_learner, tuple(map(str, urls)), bool(fields.get("ID")))


def find_unlabelled_nodes(nodes: Sequence[K3sNode]) -> set[str]:
    """Return the names of Nodes that may be unlabelled etcd members. k3s labels a server 30 s after it is Ready."""
    if not any(node.is_etcd for node in nodes):
        return set()
    candidates = (node for node in nodes if "+k3s" in node.version and not (node.is_etcd or node.is_started_as_agent))
    return {node.name for node in candidates if not (node.settings or {}).get("disable-etcd")}


def apply_etcd_roles(nodes: Sequence[K3sNode], members: Sequence[EtcdMember] | None) -> tuple[K3sNode, ...]:
    """Return the Nodes, with unlabelled etcd members marked as servers that are not healthy yet.

    If `members` is None (unknown), every Node that may be an etcd member is treated as one.
    """
    names = find_unlabelled_nodes(nodes)
    servers = names if members is None else names & {member.node for member in members}
    voters = {member.node for member in members or () if not member.is_learner}
    return tuple(
        node._replace(is_server=True, is_etcd=True, is_etcd_voter=node.name in voters, is_etcd_healthy=False)
        if node.name in servers
        else node
        for node in nodes
    )


def _as_mapping(value: Any) -> Mapping[str, Any]:
    if not isinstance(value, Mapping):
        raise TypeError(f"expected an object, got {type(value).__name__}")
    return value


def _get_string(fields: Mapping[str, Any], key: str, default: str | None = None) -> str:
    value = fields[key] if default is None else fields.get(key, default)
    if not isinstance(value, str):
        raise TypeError(f"expected a string for {key}, got {type(value).__name__}")
    return value
