"""The files that hold a cluster's data: the etcd database, its snapshots, and the SQLite database.

They have the real format as far as a client can check. Instead of objects, they contain the cluster's identity and a
version, because the emulated cluster keeps its objects for every version.
"""

from __future__ import annotations

import hashlib
import json
import sqlite3
from contextlib import closing
from dataclasses import asdict, dataclass

SNAPSHOT_HEAD = b"pvelab stand-in for an etcd snapshot\n"
_SNAPSHOT_BYTES = 32 << 10
_PAGE_BYTES = 4096
_BLOCK_BYTES, _HASH_BYTES = 512, 32
_NO_CLIENT = (
    "Error: preparing server: failed to bootstrap cluster data: failed to reconcile with local datastore: "
    "failed to create temporary datastore client: "
)
_KINE = (
    "CREATE TABLE kine (id INTEGER PRIMARY KEY AUTOINCREMENT, name TEXT, created INTEGER, deleted INTEGER, "
    "create_revision INTEGER, prev_revision INTEGER, lease INTEGER, value BLOB, old_value BLOB)"
)


class Damaged(Exception):
    """A file is invalid. The message is that of the real program that reads it."""


class Unreadable(Damaged):
    """etcd data about which k3s logs one fatal line, instead of a panic."""


class CutShort(Damaged):
    """etcd's database ends before its last page, so that the process dies when it reads the mapped file."""


@dataclass(frozen=True, slots=True)
class Saved:
    """A cluster at one moment; `key` stands for the token that its certificates are encrypted with."""

    ca_hash: str
    version: int
    key: str
    release: str = ""
    addresses: tuple[str, ...] = ()
    """The addresses of the etcd members."""
    identifiers: str = ""
    """The bootstrap key, the UIDs and the system UUIDs, which a search of a real database would find too."""
    divergence: str = ""


def key_of(token: str) -> str:
    """Return the encryption key for a full or short token."""
    return hashlib.sha256(token.strip().rpartition(":")[2].encode()).hexdigest()[:12]


def database_file(saved: Saved) -> bytes:
    """The pages of an etcd member's database."""
    content = SNAPSHOT_HEAD + _packed(saved)
    return content + bytes(-len(content) % _PAGE_BYTES)


def read_database(pages: bytes) -> Saved:
    """Raises Damaged."""
    if not pages.startswith(SNAPSHOT_HEAD) or len(pages) % _PAGE_BYTES:
        raise Damaged("invalid database")
    return _unpacked(pages.removeprefix(SNAPSHOT_HEAD).rstrip(b"\0"))


def open_database(pages: bytes | None, path: str) -> Saved:
    """Read a member's database as a starting k3s does, from a copy at `path`. None is a missing file.

    Raises Damaged. Source: tests/data/k3s-1.36-damage.
    """
    if pages is None:
        raise Unreadable(
            f"{_NO_CLIENT}failed to stat MVCC KV store backend path: stat {path}: no such file or directory"
        )
    if not pages:
        raise Unreadable(f"{_NO_CLIENT}failed to read consistent index")
    if not pages.startswith(SNAPSHOT_HEAD):
        raise Damaged("failed to open database")
    if len(pages) % _PAGE_BYTES:
        raise CutShort("unexpected fault address")
    try:
        return read_database(pages)
    except ValueError:
        raise Unreadable(
            f"{_NO_CLIENT}panic: assertion failed: Page expected to be: 3, but self identifies as 0"
        ) from None


def snapshot_file(saved: Saved) -> bytes:
    """Whole pages, and their SHA-256 after them."""
    pages = database_file(saved).ljust(_SNAPSHOT_BYTES, b"\0")
    return pages + hashlib.sha256(pages).digest()


def read_snapshot(content: bytes) -> Saved:
    """Raises Damaged. Source: etcd, etcdutl/snapshot/v3_snapshot.go (copyAndVerifyDB)."""
    pages, digest = content[:-_HASH_BYTES], content[-_HASH_BYTES:]
    if len(content) % _BLOCK_BYTES != _HASH_BYTES:
        raise Damaged("snapshot missing hash but --skip-hash-check=false")
    if (found := hashlib.sha256(pages).digest()) != digest:
        raise Damaged(f"expected sha256 [{' '.join(map(str, digest))}], got [{' '.join(map(str, found))}]")
    return read_database(pages)


def sqlite_file(saved: Saved) -> bytes:
    """A database with kine's table, and the row in which k3s keeps its certificates."""
    with closing(sqlite3.connect(":memory:")) as database:
        database.execute(_KINE)
        row = (saved.version, f"/bootstrap/{saved.key}", _packed(saved))
        database.execute("INSERT INTO kine VALUES (?, ?, 1, 0, 0, 0, 0, ?, NULL)", row)
        database.commit()
        return database.serialize()


def read_sqlite(content: bytes) -> Saved:
    """Raises Damaged."""
    try:
        with closing(sqlite3.connect(":memory:")) as database:
            database.deserialize(content or b"\0")
            return _unpacked(database.execute("SELECT value FROM kine").fetchone()[0])
    except sqlite3.Error as problem:
        raise Damaged(str(problem)) from None


def _packed(saved: Saved) -> bytes:
    return json.dumps(asdict(saved)).encode()


def _unpacked(text: bytes) -> Saved:
    fields = json.loads(text)
    return Saved(**fields | {"addresses": tuple(fields["addresses"])})
