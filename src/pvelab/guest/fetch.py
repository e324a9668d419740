"""A guest's HTTP client and `curl`. They use real sockets, and treat the guest itself as localhost."""

from __future__ import annotations

import base64
import json
import re
from dataclasses import dataclass
from enum import Enum
from http import HTTPStatus
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

import aiohttp

from pvelab.guest.network import list_strangers
from pvelab.k3s import endpoint as k3s_endpoint
from pvelab.k3s.join_connection import PEER_PORT
from pvelab.k3s.raft import hash_at
from pvelab.kubernetes.kube_objects import value_at
from pvelab.network.addresses import K3S_PORT
from pvelab.network.machines import UsageError, read_options

if TYPE_CHECKING:
    from pvelab.guest.machine import GuestMachine
    from pvelab.network.machines import Process

CLIENT_PORT = 2379
ETCD_PORTS = (CLIENT_PORT, PEER_PORT)
"""Both require a client certificate. Without quorum, the first accepts connections and never responds."""
METRICS_PORT = 2381
INGRESS_PORTS = (80, 443)
DISCARD_PORT = 9
"""Nothing listens there."""
_SILENCE_S = 60.0
"""Real seconds without a byte after which a transfer is taken for stuck, however busy this machine is."""
_TIMEOUT = aiohttp.ClientTimeout(total=None, sock_connect=_SILENCE_S, sock_read=_SILENCE_S)
_DEFAULT_LIMIT_S = 130.0
_HTTP_FAILED, _CANNOT_WRITE = 22, 23


class CurlFailure(Enum):
    """Why there was no answer: curl's exit code."""

    RESOLVE = 6
    CONNECT = 7
    PARTIAL = 18
    TIMEOUT = 28
    UNPROVEN = 56
    CERTIFICATE = 60


_TEXTS = {
    CurlFailure.RESOLVE: "Could not resolve host: {host}",
    CurlFailure.CONNECT: "Failed to connect to {host} port {port} after 0 ms: Couldn't connect to server",
    CurlFailure.PARTIAL: "transfer closed with outstanding read data remaining",
    CurlFailure.TIMEOUT: "Connection timed out after {limit} milliseconds",
    CurlFailure.UNPROVEN: "OpenSSL SSL_read: error:0A00045C:SSL routines::tlsv13 alert certificate required, errno 0",
    CurlFailure.CERTIFICATE: "SSL certificate problem: unable to get local issuer certificate",
}


class NoAnswer(Exception):
    """A request got no complete response. `is_connected` means that it stalled after connecting."""

    def __init__(self, trouble: CurlFailure, *, is_connected: bool = False) -> None:
        super().__init__(trouble.name)
        self.trouble = trouble
        self.is_connected = is_connected or trouble in (
            CurlFailure.PARTIAL,
            CurlFailure.UNPROVEN,
            CurlFailure.CERTIFICATE,
        )


@dataclass(frozen=True, slots=True)
class GetRequest:
    """One GET; `login` is USER:PASSWORD."""

    url: str
    verify: bool = True
    follow: bool = False
    login: str = ""
    body: str = ""
    is_peer: bool = False
    """It uses HTTP/1.1 and the certificate of an etcd member."""


@dataclass(frozen=True, slots=True)
class Answer:
    """A response. `url` is the final URL after redirects."""

    status: int
    reason: str
    headers: dict[str, str]
    body: bytes
    url: str


async def fetch(guest: GuestMachine, inquiry: GetRequest) -> Answer:
    """Send a request. Raises NoAnswer."""
    parts, clusters = urlsplit(inquiry.url), guest.surroundings.clusters
    host, port = parts.hostname or "", parts.port or (443 if parts.scheme == "https" else 80)
    if host in ("127.0.0.1", "localhost"):
        return _ask_self(guest, inquiry, port)
    if not host.replace(".", "").isdigit():
        raise NoAnswer(CurlFailure.RESOLVE)
    if port == DISCARD_PORT or any(one.address == host for one in list_strangers(guest)):
        raise NoAnswer(CurlFailure.CONNECT)
    if wall := guest.wall(host, port):
        raise NoAnswer(CurlFailure.TIMEOUT if wall.is_silent else CurlFailure.CONNECT)
    if port in INGRESS_PORTS:
        return _ask_ingress(guest, inquiry, clusters.vrrp.holder_of(host) or host)
    if port in ETCD_PORTS and clusters.etcd_at(host):
        if port == CLIENT_PORT and not clusters.has_quorum_at(host):
            raise NoAnswer(CurlFailure.TIMEOUT, is_connected=True)
        raise NoAnswer(CurlFailure.UNPROVEN)
    listener = clusters.listener_at(host)
    if listener and listener.is_hanging and port == K3S_PORT:
        raise NoAnswer(CurlFailure.TIMEOUT)
    try:
        connector = aiohttp.TCPConnector(ssl=inquiry.verify)
        async with (
            aiohttp.ClientSession(connector=connector, auto_decompress=False, timeout=_TIMEOUT) as session,
            session.get(inquiry.url, allow_redirects=inquiry.follow, headers=_proof(inquiry)) as response,
        ):
            body = await response.read()
            return Answer(response.status, response.reason or "", dict(response.headers), body, str(response.url))
    except TimeoutError as late:
        raise NoAnswer(CurlFailure.TIMEOUT) from late
    except aiohttp.ClientConnectorCertificateError as untrusted:
        raise NoAnswer(CurlFailure.CERTIFICATE) from untrusted
    except aiohttp.ClientConnectorError as refused:
        raise NoAnswer(CurlFailure.CONNECT) from refused
    except (aiohttp.ClientError, OSError) as broken:
        raise NoAnswer(CurlFailure.PARTIAL) from broken


def _proof(inquiry: GetRequest) -> dict[str, str]:
    shown = base64.b64encode(inquiry.login.encode()).decode()
    return {"Authorization": f"Basic {shown}"} if shown else {}


def _ask_ingress(guest: GuestMachine, inquiry: GetRequest, address: str) -> Answer:
    """Answer as a Traefik without routes does, if the server at this address runs ServiceLB."""
    endpoint = guest.surroundings.clusters.endpoints.get(address)
    for pod in endpoint.cluster.store.list("pods", "kube-system") if endpoint else ():
        is_running_there = (value_at(pod, "status.phase"), value_at(pod, "status.hostIP")) == ("Running", address)
        if is_running_there and pod["metadata"]["name"].startswith("svclb-"):
            return Answer(404, "Not Found", {}, b"404 page not found\n", inquiry.url)
    raise NoAnswer(CurlFailure.CONNECT)


def _ask_self(guest: GuestMachine, inquiry: GetRequest, port: int) -> Answer:
    endpoint = guest.surroundings.clusters.endpoints.get(guest.address)
    if endpoint and port in (PEER_PORT, METRICS_PORT) and not endpoint.is_removed_from_etcd:
        status, text = _ask_etcd(guest, endpoint.cluster.data_id, inquiry, port)
        return Answer(status, HTTPStatus(status).phrase, {}, text.encode(), inquiry.url)
    if endpoint is None or port != K3S_PORT:
        raise NoAnswer(CurlFailure.CONNECT)
    if inquiry.verify:
        raise NoAnswer(CurlFailure.CERTIFICATE)
    asked = k3s_endpoint.ask_k3s(endpoint, urlsplit(inquiry.url).path, inquiry.login, is_local=True)
    reply = asked or k3s_endpoint.unauthorized()
    return Answer(reply.status, HTTPStatus(reply.status).phrase, {"Content-Type": reply.kind}, reply.body, inquiry.url)


def _ask_etcd(guest: GuestMachine, data_id: str, inquiry: GetRequest, port: int) -> tuple[int, str]:
    """Return the status and text with which the guest's own etcd member answers, even without a quorum."""
    member, path = guest.surroundings.clusters.members[guest.address], urlsplit(inquiry.url).path
    if member is None:
        raise NoAnswer(CurlFailure.CONNECT)
    if port == PEER_PORT and not inquiry.is_peer:
        raise NoAnswer(CurlFailure.UNPROVEN)
    current = member.version + (1000 if member.divergence else 0)  # it also counts the writes that the others lack
    if (port, path) == (METRICS_PORT, "/metrics"):
        name = "etcd_debugging_mvcc_current_revision"
        return 200, f"# TYPE {name} gauge\n{name} {current}\n"
    if (port, path) != (PEER_PORT, "/members/hashkv"):
        return 404, "404 page not found\n"
    revision = json.loads(inquiry.body)["revision"]
    if revision > current:
        return 400, "mvcc: required revision is a future revision\n"
    header = {"revision": current}
    return 200, json.dumps({"header": header, "hash": hash_at(member, data_id, revision), "compact_revision": -1})


async def curl(guest: GuestMachine, process: Process) -> int:
    """curl [-sSfkLi] URL, with -o, -u, -w, --max-time, --connect-timeout, --noproxy, and with curl's exit codes"""
    long_options = ["max-time=", "connect-timeout=", "noproxy=", "http1.1", "cacert=", "cert=", "key="]
    options, words = read_options(process, "sSfkLio:u:w:X:d:", long_options)
    if options.get("-X", "POST" if "-d" in options else "GET") != "GET":
        raise UsageError("only GET is known here", 2)
    if len(words) != 1:
        raise UsageError("only one URL is known here", 2)
    told = _WriteOut(options.get("-w", ""), urlsplit(words[0]).hostname or "")
    code = await _transfer(guest, process, options, words[0], told)
    process.out += told.text.encode()
    return code


@dataclass(slots=True)
class _WriteOut:
    """The output that curl's `-w` option prints at the end."""

    form: str
    host: str
    status: int = 0
    is_connected: bool = False

    def __post_init__(self) -> None:
        if unknown := set(re.findall(r"%\{(\w+)\}", self.form)) - {"http_code", "remote_ip"}:
            raise UsageError(f"the lab's curl does not know %{{{min(unknown)}}}", 2)

    @property
    def text(self) -> str:
        """Fill in the result of the request."""
        address = self.host if self.is_connected else ""
        return self.form.replace("%{http_code}", f"{self.status:03}").replace("%{remote_ip}", address)


async def _transfer(guest: GuestMachine, process: Process, options: dict[str, str], url: str, told: _WriteOut) -> int:
    """Send the request, write the response to its destination, and return the exit code."""
    try:
        login = options.get("-u", "")
        is_peer = process.user == "root" and {"--http1.1", "--cacert", "--cert", "--key"} <= options.keys()
        inquiry = GetRequest(url, "-k" not in options, "-L" in options, login, options.get("-d", ""), is_peer)
        answer = await fetch(guest, inquiry)
        told.status, told.is_connected = answer.status, True
        code = _HTTP_FAILED if answer.status >= 400 and "-f" in options else 0
        text = f"The requested URL returned error: {answer.status}"
    except NoAnswer as nothing:
        code, parts, told.is_connected = nothing.trouble.value, urlsplit(url), nothing.is_connected
        limits = [options.get(name) for name in ("--connect-timeout", "--max-time")[nothing.is_connected :]]
        limit_s = float(next((text for text in limits if text), _DEFAULT_LIMIT_S))
        if nothing.trouble is CurlFailure.TIMEOUT:
            await guest.clock.sleep(limit_s)
        text = _TEXTS[nothing.trouble].format(host=parts.hostname, port=parts.port or 443, limit=int(limit_s * 1000))
    if code:
        if "-s" not in options or "-S" in options:
            process.print_error(f"curl: ({code}) {text}")
        return code
    head = [f"HTTP/1.1 {answer.status} {answer.reason}", *(f"{k}: {v}" for k, v in answer.headers.items()), "", ""]
    content = ("\r\n".join(head).encode() if "-i" in options else b"") + answer.body
    name = options.get("-o")
    if not name:
        process.out += content
    elif name != "/dev/null":
        try:
            guest.files.write(process.path(name), content, process.user)
        except OSError as failed:
            process.print_error(f"curl: ({_CANNOT_WRITE}) {failed.strerror}")
            return _CANNOT_WRITE
    return 0
