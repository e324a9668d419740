"""The connection to one node, which uses the API or SSH transport and falls back to SSH."""

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any, TypeVar

from homelab.clients.proxmox.api_transport import ApiTransport
from homelab.clients.proxmox.ssh_transport import SshTransport
from homelab.clients.proxmox.transport import ApiBusy, Params, TargetUnreachable, Upload, parse_node
from homelab.errors import FORBIDDEN, ChangedIdentity, Problem, Refused, Unreachable, join_hints, run_hint
from homelab.model.settings import Via

# --- one node ---------------------------------------------------------------------------------------------------------


Response = TypeVar("Response")


FallbackCallback = Callable[[str, str], None]
"""Called once when a node is switched to SSH, with the node and the reason."""


class NodeConnection:
    """The API and SSH transports to one node. Switches to SSH permanently if the API is unreachable.

    Both transports have the same methods and raise the same errors: Unreachable if the request was certainly not
    executed, Undecided if it may have been, Refused or NotThere if Proxmox rejected it, and Misunderstood if the
    response cannot be parsed.

    A request is repeated over SSH only if the API certainly did not execute it. If a read times out, the API is
    abandoned only on the second occurrence. After a certificate or host key has changed, neither transport is used.
    """

    def __init__(
        self, node: str, api: ApiTransport | None, ssh: SshTransport | None, via: Via, on_fallback: FallbackCallback
    ) -> None:
        self.node = node
        self.via = via
        self._api = api if via is not Via.SSH else None
        self._ssh = ssh
        self._may_fall_back = via is Via.AUTO
        self._on_fallback = on_fallback
        self.uses_ssh = self._api is None
        """Whether the next request goes over SSH."""
        self.api_error: Unreachable | None = None
        """Why SSH is used instead of the API; None if there was no fallback."""
        self.may_fall_back_to_root = False
        """Whether root over SSH may be used for requests that the API token may not make. See NodeFinder.find."""
        self._was_busy = False
        self._identity_error: ChangedIdentity | None = None
        self._lock = threading.Lock()

    @property
    def root(self) -> SshTransport:
        """Return a root SSH connection, even while requests use the API. Raises Unreachable."""
        with self._blocked_after_changed_identity():
            return self._connected_ssh()

    @property
    def ssh_command(self) -> str:
        """Return the command prefix with which a user runs a command as root on the node."""
        return self._ssh.ssh_command if self._ssh else f"ssh root@{self.node}"

    def call(self, method: str, path: str, params: Params | None = None, *, timeout_s: float = 30) -> Any:
        """Send one request and return the response data.

        For a request that starts a task, the API returns the task's UPID immediately. SSH waits for the task and
        returns None.
        """

        def request(transport: ApiTransport | SshTransport) -> Any:
            return transport.call(method, path, params, timeout_s=timeout_s)

        try:
            return self._send(request, parse_node(path))
        except Refused as refused:
            is_vm_write = method != "GET" and "/qemu" in path
            if refused.status == FORBIDDEN and is_vm_write and self.switch_to_ssh(refused.problem):
                return self._send(request, parse_node(path))
            raise

    def switch_to_ssh(self, missing_privilege: Problem) -> bool:
        """Switch to SSH if root may replace a token that lacks privileges. Return whether SSH is now in use."""
        if self.may_fall_back_to_root:
            with suppress(Unreachable):
                self._fall_back(Unreachable(*missing_privilege))
        return self.uses_ssh

    def put_file(self, upload: Upload) -> str:
        """Upload a file, verify its checksum, and return its volume ID."""
        return self._send(lambda transport: transport.put_file(upload), upload.node)

    def _send(self, request: Callable[[ApiTransport | SshTransport], Response], target: str) -> Response:
        """Run a request over the current transport.

        `target` is the node that it refers to, or empty if cluster-wide.
        """
        with self._blocked_after_changed_identity():
            if self._api is not None and not self.uses_ssh:
                try:
                    return request(self._api)
                except ChangedIdentity:
                    raise
                except TargetUnreachable as failure:
                    if target not in ("", self.node):  # the fault lies with the other node, and not with this API
                        raise
                    self._fall_back(failure)
                except Unreachable as failure:
                    self._fall_back(failure)
            return request(self._connected_ssh())

    @contextmanager
    def _blocked_after_changed_identity(self) -> Iterator[None]:
        """Remember a ChangedIdentity error, and raise it again on every later use of the node."""
        if self._identity_error is not None:
            raise type(self._identity_error)(*self._identity_error.problem)
        try:
            yield
        except ChangedIdentity as changed:
            self._identity_error = changed
            raise

    def _fall_back(self, failure: Unreachable) -> None:
        """Switch to SSH permanently, or only for this request if the API was merely slow.

        Raises Unreachable if falling back is not allowed or SSH does not work either.
        """
        if not self._may_fall_back or self._ssh is None:
            raise failure
        with self._lock:
            if self.uses_ssh:  # another thread has switched meanwhile
                return

            try:
                self._ssh.connect()
            except Unreachable as ssh_error:
                why = f"API: {failure.why}; SSH: {ssh_error.why}"
                raise ssh_error.reworded(
                    f"node {self.node}", why, join_hints(failure.cure, ssh_error.cure)
                ) from ssh_error

            if isinstance(failure, ApiBusy) and not self._was_busy:
                self._was_busy = True
                return
            self.uses_ssh = True
            self.api_error = failure
        self._on_fallback(self.node, str(failure))

    def _connected_ssh(self) -> SshTransport:
        if self._ssh is None:
            cure = join_hints(
                run_hint(f"Check that SSH is running. On {self.node}, run:", "systemctl status ssh"),
                "Check NODE_HOST_n and SSH_PORT_n.",
            )
            raise Unreachable(f"SSH to node {self.node}", "none of its addresses responds on the SSH port", cure)
        self._ssh.connect()
        return self._ssh


# --- API paths --------------------------------------------------------------------------------------------------------


def parse_vmid(path: str, params: Params | None) -> int:
    """Return the VMID from an API path or from the parameters of a create request, or 0 if there is none."""
    parts = path.split("/")  # /nodes/NODE/qemu/VMID/...
    is_vm_path = len(parts) > 4 and parts[3] == "qemu"
    number = parts[4] if is_vm_path else str((params or {}).get("vmid", ""))
    return int(number) if number.isdigit() else 0
