"""Tracks an unfinished `restore --rollback` in the journal. It counts as a restore, so other runs change nothing."""

from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from homelab.state.journal import RESTORED, RESTORING, Journal, JournalEntry, find_unended_entry

LOADED = "rollback-loaded"


class RollbackNode(NamedTuple):
    """A k3s node that takes part in a rollback."""

    name: str
    is_server: bool
    system_uuid: str
    addresses: tuple[str, ...]


class ServerCopy(NamedTuple):
    """What `--from-server` has found out about one server's etcd database."""

    name: str
    release: str
    is_restored: bool = False
    revision: int | None = None
    has_database: bool = True
    is_foreign: bool = False
    """It belongs to a new cluster that the server has created, or has never had the other servers."""
    is_outvoted: bool = False
    """Its hash differed from that of a majority."""


class ServerChoice(NamedTuple):
    """The progress of `--from-server`. It is recorded because a stopped server cannot be asked again."""

    name: str
    """The server that the user has named, if any."""
    copies: tuple[ServerCopy, ...] = ()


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
    from_server: ServerChoice | None = None
    """None if the rollback uses a backup."""


def record_rollback_start(
    journal: Journal,
    file: Path,
    database_sha256: str,
    nodes: Sequence[RollbackNode],
    started_at: float,
    options: Sequence[str] = (),
    from_server: ServerChoice | None = None,
) -> None:
    """Record that a rollback has begun, or update that record. UnfinishedRollback describes the fields."""
    stored_nodes = [
        {"name": node.name, "is_server": node.is_server, "uuid": node.system_uuid, "addresses": list(node.addresses)}
        for node in nodes
    ]
    server_fields: dict[str, object] = {}
    if from_server:
        server_fields = {"from_server": from_server.name, "copies": list(map(_format_copy, from_server.copies))}

    journal.note(
        RESTORING,
        file=str(file),
        rollback=database_sha256,
        nodes=stored_nodes,
        started_at=started_at,
        options=list(options),
        **server_fields,
    )


def _format_copy(copy: ServerCopy) -> JournalEntry:
    return {
        "name": copy.name,
        "release": copy.release,
        "restored": copy.is_restored,
        "revision": copy.revision,
        "database": copy.has_database,
        "foreign": copy.is_foreign,
        "outvoted": copy.is_outvoted,
    }


def _parse_copy(stored: JournalEntry) -> ServerCopy:
    keys = ("name", "release", "restored", "revision", "database", "foreign", "outvoted")  # in the order of the fields
    return ServerCopy(*(stored[key] for key in keys))


def record_database_loaded(journal: Journal, server: str) -> None:
    journal.note(LOADED, name=server)


def find_unfinished_rollback(journal: Journal) -> UnfinishedRollback | None:
    start = find_unended_entry(journal, RESTORING, RESTORED)
    if "rollback" not in start:  # nothing is unfinished, or it is an ordinary restore
        return None

    nodes = (
        RollbackNode(node["name"], node["is_server"], node["uuid"], tuple(node["addresses"])) for node in start["nodes"]
    )
    last_entry = journal.latest((RESTORING, LOADED)) or start  # only a LOADED entry has a name
    started_at = start.get("started_at", start["at"])
    choice = ServerChoice(start["from_server"], tuple(map(_parse_copy, start["copies"]))) if "copies" in start else None
    return UnfinishedRollback(
        Path(start["file"]), start["rollback"], tuple(nodes), last_entry.get("name", ""), started_at, choice
    )
