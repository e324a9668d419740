"""Tracks an unfinished `restore --rollback` in the journal. It counts as a restore, so other runs change nothing."""

from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from homelab.state.journal import RESTORED, RESTORING, Journal

LOADED = "rollback-loaded"


class RollbackNode(NamedTuple):
    """A k3s node that takes part in a rollback."""

    name: str
    is_server: bool
    system_uuid: str
    addresses: tuple[str, ...]


class UnfinishedRollback(NamedTuple):
    """A rollback that was started on this machine and has not ended."""

    file: Path
    database_sha256: str
    nodes: tuple[RollbackNode, ...]
    """They are recorded because the cluster cannot list them while it is stopped."""
    loaded_on: str
    """The server that has the backup's database. Empty until all nodes are stopped and the database is loaded."""
    started_at: float
    """When the first attempt began. The servers' previous databases are named after this time."""


def record_rollback_start(
    journal: Journal,
    file: Path,
    database_sha256: str,
    nodes: Sequence[RollbackNode],
    started_at: float,
    options: Sequence[str] = (),
) -> None:
    documents = [
        {"name": node.name, "is_server": node.is_server, "uuid": node.system_uuid, "addresses": list(node.addresses)}
        for node in nodes
    ]
    journal.note(
        RESTORING,
        file=str(file),
        rollback=database_sha256,
        nodes=documents,
        started_at=started_at,
        options=list(options),
    )


def record_database_loaded(journal: Journal, server: str) -> None:
    journal.note(LOADED, name=server)


def find_unfinished_rollback(journal: Journal) -> UnfinishedRollback | None:
    start = journal.latest((RESTORING, RESTORED))
    if start is None or "rollback" not in start:
        return None
    nodes = (
        RollbackNode(node["name"], node["is_server"], node["uuid"], tuple(node["addresses"])) for node in start["nodes"]
    )
    last = journal.latest((RESTORING, LOADED)) or start
    started_at = start.get("started_at", start["at"])
    return UnfinishedRollback(Path(start["file"]), start["rollback"], tuple(nodes), last.get("name", ""), started_at)
