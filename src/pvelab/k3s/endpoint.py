"""The HTTPS endpoint of a k3s server on port 6443: its public CA, etcd's member list and the Kubernetes API."""

from __future__ import annotations

import asyncio
import base64
import json
import ssl
import tempfile
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing
from dataclasses import dataclass
from email.utils import formatdate
from pathlib import Path
from typing import TYPE_CHECKING

from aiohttp import web

from pvelab.k3s.cluster import API_NOT_READY, ETCD_STOPPED
from pvelab.kubernetes.kube_api import HEALTH, Request, answer, status_document, watch
from pvelab.kubernetes.kube_objects import Document, KubeError

if TYPE_CHECKING:
    from pvelab.k3s.clusters import Endpoint
    from pvelab.network.listener import RunningServer

_NO_QUORUM_S = 10.0
_NO_CHECK_TIME = 0x200000
"""OpenSSL's X509_V_FLAG_NO_CHECK_TIME. A client's certificate has simulated dates, which `Endpoint.accepts` checks."""


@dataclass(frozen=True, slots=True)
class Served:
    """A request to a server's Kubernetes API, with the status of the response."""

    node: str
    method: str
    path: str
    status: int


@dataclass(frozen=True, slots=True)
class Reply:
    """An HTTP answer; that to a watch has `events` in place of a body."""

    status: int
    kind: str
    body: bytes
    events: AsyncGenerator[Document] | None = None


def ask_k3s(endpoint: Endpoint, path: str, login: str = "", *, is_local: bool) -> Reply | None:
    """Handle a local or remote request to k3s itself. Return None if it is for the Kubernetes API.

    `login` is USER:PASSWORD. Source: k3s, pkg/server/router.go and pkg/server/auth/auth.go.
    """
    cluster = endpoint.cluster
    if path == "/ping":
        return Reply(200, "text/plain; charset=utf-8", b"pong")
    if path == "/cacerts":
        return Reply(200, "text/plain", cluster.ca_pem)
    if path != "/db/info" and not path.startswith("/v1-k3s/"):
        return None
    is_server = login == f"server:{cluster.tokens.server_password}"
    if login and not is_server:
        return _refused_by_k3s(401, "Unauthorized", "not authorized")
    if path == "/v1-k3s/config" or not (is_server or (is_local and path == "/db/info")):
        return _refused_by_k3s(403, "Forbidden", "forbidden")
    if path != "/db/info":
        return _refused_by_k3s(501, "NotImplemented", f"the lab does not play {path}")
    if not cluster.has_etcd:
        return _refused_by_k3s(400, "BadRequest", "etcd datastore disabled")
    if not cluster.etcd.has_quorum or not endpoint.is_serving:
        return _refused_by_k3s(500, "InternalError", "failed to get etcd MemberList: context deadline exceeded")
    return _json(200, {"members": [member.document() for member in cluster.etcd.members]})


def unauthorized() -> Reply:
    """Return the response of Kubernetes to an unauthenticated client."""
    return _refusal(401, "Unauthorized", "Unauthorized")


def _refused_by_k3s(code: int, reason: str, message: str) -> Reply:
    """Its own Status objects name no apiVersion, and have an empty line in their metadata."""
    told = {"kind": "Status", "metadata": {}, "status": "Failure", "message": message, "reason": reason, "code": code}
    text = json.dumps(told, indent=2).replace("{}", "{\n    \n  }")
    return Reply(code, "application/json", text.encode())


def _refusal(code: int, reason: str, message: str) -> Reply:
    document = status_document(KubeError(code, reason, message))
    return Reply(code, "application/json", json.dumps(document, indent=2).encode() + b"\n")


def _json(status: int, document: Document) -> Reply:
    return Reply(status, "application/json", json.dumps(document, separators=(",", ":")).encode() + b"\n")


@dataclass(frozen=True, slots=True)
class K3sServing:
    """Serves the endpoints of the k3s servers. Their keys are in `folder` while they are being loaded.

    `record` is called for each request to the Kubernetes API.
    """

    folder: Path
    sleep: Callable[[float], Awaitable[None]]
    record: Callable[[Served], None]

    async def __call__(self, endpoint: Endpoint, address: str, port: int) -> RunningServer:
        """Answer over HTTPS. Raises OSError when the address is taken or not ours."""

        async def handle(request: web.Request) -> web.StreamResponse:
            login = _login(request.headers.get("Authorization", ""))
            reply = ask_k3s(endpoint, request.path, login, is_local=self._is_local(request, address))
            if reply is None:
                reply = await self._ask_kubernetes(endpoint, request)
                self.record(Served(endpoint.node_name, request.method, request.path, reply.status))
            if reply.events:
                return await _streamed(request, reply.kind, reply.events)
            return web.Response(status=reply.status, body=reply.body, headers={"Content-Type": reply.kind})

        async def sign(_request: web.Request, response: web.StreamResponse) -> None:
            """Set the headers as Go does: a Date from the server's clock, and no Server."""
            response.headers.pop("Server", None)
            response.headers["Date"] = formatdate(endpoint.now(), usegmt=True)

        application = web.Application()
        application.router.add_route("*", "/{path:.*}", handle)
        application.on_response_prepare.append(sign)
        runner = web.AppRunner(application, access_log=None, shutdown_timeout=0.1, handler_cancellation=True)
        await runner.setup()
        try:
            await self._site(runner, address, port, self._context(endpoint)).start()
        except OSError:
            await runner.cleanup()
            raise
        await asyncio.sleep(0)
        return _Listener(runner)

    def _site(self, runner: web.AppRunner, address: str, port: int, context: ssl.SSLContext) -> web.BaseSite:
        return web.TCPSite(runner, address, port, ssl_context=context)

    def _is_local(self, request: web.Request, address: str) -> bool:
        """Does a request come from the server's own machine?"""
        return request.remote == address

    async def _ask_kubernetes(self, endpoint: Endpoint, request: web.Request) -> Reply:
        certificate = request.transport.get_extra_info("peercert") if request.transport else None
        token = request.headers.get("Authorization", "").removeprefix("Bearer ")
        is_known = certificate and endpoint.accepts(int(certificate["serialNumber"], 16))
        if not is_known and token not in endpoint.cluster.admin_tokens:
            return unauthorized()
        if endpoint.is_removed_from_etcd:
            return _refusal(500, "", ETCD_STOPPED)
        if endpoint.address in endpoint.cluster.starting:
            return Reply(500, "text/plain; charset=utf-8", API_NOT_READY.encode())
        if not endpoint.is_available:
            await self.sleep(_NO_QUORUM_S)
            return _refusal(503, "ServiceUnavailable", "the server is currently unable to handle the request")
        if request.path in HEALTH:
            return Reply(200, "text/plain; charset=utf-8", b"ok")
        kind = request.headers.get("Content-Type", "").partition(";")[0]
        asked = Request(
            request.method, request.path, request.query, request.headers.get("Accept", ""), kind, await request.read()
        )
        if events := watch(endpoint.cluster, asked):
            return Reply(200, "application/json", b"", events)
        return _json(*answer(endpoint.cluster, asked))

    def _context(self, endpoint: Endpoint) -> ssl.SSLContext:
        client_ca = endpoint.authorities.client.certificate_pem.decode()
        context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cadata=client_ca)
        context.verify_mode = ssl.CERT_OPTIONAL
        context.verify_flags |= _NO_CHECK_TIME
        # One curve and no session tickets make a handshake with OpenSSL 3.0 much cheaper.
        context.set_ecdh_curve("prime256v1")
        context.num_tickets = 0
        self.folder.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(prefix="k3s-", dir=self.folder) as place:
            context.load_cert_chain(*endpoint.certificate.write(Path(place), "serving"))
        return context


async def _streamed(request: web.Request, kind: str, events: AsyncGenerator[Document]) -> web.StreamResponse:
    """Send each event as a line until the client disconnects."""
    response = web.StreamResponse(headers={"Content-Type": kind})
    await response.prepare(request)
    async with aclosing(events):
        async for event in events:
            await response.write(_json(200, event).body)
    return response


def _login(header: str) -> str:
    """USER:PASSWORD of an Authorization header; empty if that shows something else."""
    kind, _, text = header.partition(" ")
    return base64.b64decode(text).decode(errors="replace") if kind == "Basic" else ""


@dataclass(slots=True)
class _Listener:
    runner: web.AppRunner

    async def close(self) -> None:
        """Stop listening and drop every connection."""
        server = self.runner.server
        for connection in server.connections if server else ():
            if connection.transport is not None:
                connection.transport.abort()
        await self.runner.cleanup()
