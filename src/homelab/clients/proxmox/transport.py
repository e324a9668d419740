"""The types and errors that the API transport, the SSH transport and their callers share."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple, Protocol

from homelab.errors import ChangedIdentity, Unreachable

Params = Mapping[str, str | int | Sequence[str]]


class ChangedCertificate(ChangedIdentity):
    """The API presents a different certificate than the one stored or pinned for the node."""


class TargetUnreachable(Unreachable):
    """The node that got the request could not forward it to the target node (HTTP 595)."""


class Busy(TargetUnreachable):
    """The API took the request to read something of a node, and did not answer in time."""


class Place(NamedTuple):
    """Where a file is on a storage. `content` is `import` or `iso`."""

    storage: str
    content: str
    filename: str
    is_shared: bool = False

    @property
    def volume(self) -> str:
        return f"{self.storage}:{self.content}/{self.filename}"


class Upload(NamedTuple):
    """A local file to upload. `on_progress` is called with sent and total bytes."""

    source: Path
    node: str
    place: Place
    sha256: str
    on_progress: Callable[[int, int], None] = lambda _sent, _total: None


class Transport(Protocol):
    """Sends requests to a Proxmox node: the API, SSH, or a Link that chooses between them."""

    def call(self, method: str, path: str, params: Params | None = None, *, timeout_s: float = 30) -> Any:
        """Send one request and return the data of the answer."""
        ...


def node_of(path: str) -> str:
    """The node in an API path; empty for cluster-wide paths."""
    parts = path.split("/")
    return parts[2] if parts[1] == "nodes" else ""
