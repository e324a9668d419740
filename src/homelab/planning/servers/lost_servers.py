"""Decides which k3s servers cannot come back with their data. Pure."""

from collections.abc import Iterable, Sized

from homelab.model import TAG_SERVER, KnownServer, NodeFacts, Verdict
from homelab.model.k3s import has_quorum


def list_lost_servers(servers: Iterable[KnownServer], nodes: Iterable[NodeFacts]) -> list[NodeFacts]:
    """Return the servers whose VM is gone, or was replaced by one that has never joined."""
    uuids = {server.name: server.uuid for server in servers}
    return [node for node in nodes if node.config.vm_name in uuids and _is_lost(node, uuids[node.config.vm_name])]


def without_removed(servers: Iterable[KnownServer], nodes: Iterable[NodeFacts]) -> list[KnownServer]:
    """Leave out the servers that were deleted on purpose. They are remembered while `.env` lists their addresses."""
    absent = (node.config for node in nodes if node.verdict is Verdict.ABSENT)
    removed = {block.vm_name for block in absent if not block.is_enabled}
    return [server for server in servers if server.name not in removed]


def costs_quorum(missing: Sized, total: int) -> bool:
    """Return whether a cluster of `total` servers has no majority without these."""
    return bool(missing) and not has_quorum(total - len(missing), total)


def _is_lost(node: NodeFacts, uuid: str) -> bool:
    if node.vm is None:
        return node.verdict is Verdict.ABSENT
    config = node.vm.config
    # A new VM is tagged only after it has joined. If this machine does not know it, another machine joined it.
    has_joined = config.uuid == uuid or TAG_SERVER in config.tags
    return not has_joined
