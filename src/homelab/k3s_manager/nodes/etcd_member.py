"""Inspects the etcd member of a k3s server, and compares it with others. Read-only.

Members with different data can all be healthy and Ready, so only their hashes show whether they agree.
"""

import json
import re
from collections.abc import Mapping
from typing import NamedTuple

from homelab.clients.ssh import checked
from homelab.clients.ssh.files import SudoRunner
from homelab.clients.ssh.shell import Shell
from homelab.errors import or_none
from homelab.k3s_manager.cluster.k3s_config import DEFAULT_DATA_DIR
from homelab.runtime.clock import Clock

CURL = ("curl", "-sSf", "--noproxy", "127.0.0.1", "--max-time", "20")
METRICS_URL = "http://127.0.0.1:2381/metrics"
HASH_URL = "https://127.0.0.1:2380/members/hashkv"
"""An internal endpoint of etcd, which needs HTTP/1.1 and the certificate of a member."""
REVISION = re.compile(r"^etcd_debugging_mvcc_current_revision (\d+(?:\.\d+)?(?:e\+\d+)?)$", re.MULTILINE)
DATABASE = "etcd/member/snap/db"
"""Relative to a server's directory `db`."""
ATTEMPTS = 3
"""A member that lags, or a compaction between two requests, can spoil an attempt."""
CATCH_UP_S = 0.5
SEARCH_TIMEOUT_S = 300


class LocalMember(NamedTuple):
    """The etcd member on the machine of this shell."""

    shell: Shell
    data_dir: str = DEFAULT_DATA_DIR

    def read_revision(self) -> int | None:
        """Return the revision, which a running member reports even without a quorum, or None if it is unknown."""
        match = REVISION.search(self._request(METRICS_URL))
        return int(float(match[1])) if match else None

    def read_hash(self, revision: int) -> str | None:
        """Return a text that is equal on members with the same data at this revision, or None if it is unknown."""
        tls = f"{self.data_dir}/server/tls/etcd"
        identity = ("--cert", f"{tls}/peer-server-client.crt", "--key", f"{tls}/peer-server-client.key")
        body = json.dumps({"revision": revision})
        text = self._request(
            "--http1.1", "--cacert", f"{tls}/peer-ca.crt", *identity, "-X", "GET", "-d", body, HASH_URL
        )
        try:
            answer = json.loads(text)
            return f"{int(answer['hash'])} since {answer.get('compact_revision')}"
        except (ValueError, KeyError, TypeError):
            return None

    def has_file(self, path: str) -> bool:
        """Return whether this path exists in the server's directory `db`. Raises Failed."""
        return checked.exists(SudoRunner(self.shell), f"{self.data_dir}/server/db/{path}")

    def has_data(self) -> bool:
        """Return whether k3s would start as an existing member. Only the write-ahead log decides that."""
        return self.has_file("etcd/member/wal")

    def contains_any(self, *identifiers: str) -> bool:
        """Return whether the database has one of these UIDs, which Kubernetes stores as text. Raises Failed."""
        patterns = [word for identifier in identifiers for word in ("-e", identifier)]
        argv = ["grep", "-qF", *patterns, f"{self.data_dir}/server/db/{DATABASE}"]
        result = checked.query(SudoRunner(self.shell), argv, accept=checked.exit_codes(1), timeout_s=SEARCH_TIMEOUT_S)
        return result.exit_code == 0

    def _request(self, *arguments: str) -> str:
        result = or_none(lambda: SudoRunner(self.shell).run([*CURL, *arguments]))
        return result.stdout if result and result.exit_code == 0 else ""


def compare_members(members: Mapping[str, LocalMember], clock: Clock) -> dict[str, str]:
    """Return each member's hash at the highest revision of any, by name. A member whose hash is unknown is left out.

    A member that has diverged usually stays ahead of the others. If only a minority has reached the highest revision,
    the others are therefore compared at their own.
    """
    hashes = _read_hashes(members, clock)
    without_hash = {name: member for name, member in members.items() if name not in hashes}
    if 0 < len(hashes) < len(without_hash):
        hashes |= compare_members(without_hash, clock)
    return hashes


def _read_hashes(members: Mapping[str, LocalMember], clock: Clock) -> dict[str, str]:
    """Return the members' hashes at the highest revision of any. Try again unless all of them answer and agree."""
    hashes: dict[str, str] = {}
    for _ in range(ATTEMPTS):
        revisions = {name: revision for name, member in members.items() if (revision := member.read_revision())}
        clock.sleep(CATCH_UP_S)
        hashes = {name: digest for name in revisions if (digest := members[name].read_hash(max(revisions.values())))}
        if len(hashes) == len(members) and len(set(hashes.values())) <= 1:
            break
    return hashes
