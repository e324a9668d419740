"""The types and errors that the API transport, the SSH transport and their callers share."""

from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple, Protocol

from homelab.errors import ChangedIdentity, Unreachable

Params = Mapping[str, str | int | Sequence[str]]


class ChangedCertificate(ChangedIdentity):
    """The API presents a different certificate than the one stored or pinned for the node."""


class TargetUnreachable(Unreachable):
    """The node that got the request could not forward it to the target node (HTTP 595)."""


class ApiBusy(TargetUnreachable):
    """The API accepted a read request about a node, but did not respond in time."""


class StorageLocation(NamedTuple):
    """The location of a file on a Proxmox storage."""

    storage: str
    content: str
    """The content type, `import` or `iso`."""
    filename: str
    is_shared: bool = False

    @property
    def volume(self) -> str:
        return f"{self.storage}:{self.content}/{self.filename}"


class Upload(NamedTuple):
    """A local file to upload to a node."""

    source: Path
    node: str
    place: StorageLocation
    sha256: str
    on_progress: Callable[[int, int], None] = lambda _sent, _total: None
    """Called with the bytes sent so far and the total size."""


class Transport(Protocol):
    """Sends requests to a Proxmox host: the API, SSH, or a NodeConnection that chooses between them."""

    def call(self, method: str, path: str, params: Params | None = None, *, timeout_s: float = 30) -> Any:
        """Send one request and return the response data."""
        ...


def parse_node(path: str) -> str:
    """Return the node in an API path, or an empty string for cluster-wide paths."""
    parts = path.split("/")
    return parts[2] if parts[1] == "nodes" else ""
