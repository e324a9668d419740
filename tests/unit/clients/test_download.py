"""Downloads over real sockets leave a complete, verified file or none."""

from __future__ import annotations

import hashlib
import socket
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Event, Thread

import pytest

from homelab.clients import http
from homelab.clients.http import DownloadFailed, DownloadSource
from support.clock import START, SteppingClock

BODY = b"cloud image " * 200_000
DIGEST = hashlib.sha256(BODY).hexdigest()
Step = tuple[int, bytes, int | None]
"""Status, body, announced length (None: none, -1: in chunks)."""
Serve = Callable[..., str]


def broken(body: bytes) -> Step:
    """A chunked body whose second chunk is malformed."""
    return 200, b"%x\r\n%b\r\nno chunk\r\n" % (len(body), body), -1


def good(body: bytes = BODY) -> Step:
    return 200, body, len(body)


@pytest.fixture(autouse=True)
def no_proxy(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("http_proxy", "https_proxy", "all_proxy"):
        monkeypatch.delenv(name, raising=False)
        monkeypatch.delenv(name.upper(), raising=False)


class Server:
    """Sends scripted responses in order, and repeats the last one."""

    def __init__(self, steps: list[Step]) -> None:
        self.asked: list[str] = []
        outer = self

        class Handler(BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                outer.asked.append(self.path)
                status, body, length = steps.pop(0) if len(steps) > 1 else steps[0]
                self.send_response(status)
                if length == -1:
                    self.send_header("Transfer-Encoding", "chunked")
                elif length is not None:
                    self.send_header("Content-Length", str(length))
                self.end_headers()
                self.wfile.write(body)

            def log_message(self, *_: object) -> None:
                """Suppress the request log."""

        self._http = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        self._thread = Thread(target=self._http.serve_forever, args=(0.01,), daemon=True)
        self._thread.start()
        self.url = f"http://127.0.0.1:{self._http.server_address[1]}/image.img"

    def close(self) -> None:
        self._http.shutdown()
        self._http.server_close()
        self._thread.join(5)


@pytest.fixture
def serve() -> Iterator[Callable[..., Server]]:
    with ExitStack() as stack:
        yield lambda *steps: stack.enter_context(closing(Server(list(steps))))


def test_file_is_downloaded_with_progress(serve: Callable[..., Server], tmp_path: Path) -> None:
    server, seen = serve(good()), list[tuple[int, int]]()
    target = tmp_path / "cache" / "image.img"
    size = http.fetch(
        DownloadSource(server.url),
        target,
        sha256=DIGEST.upper(),
        clock=SteppingClock(),
        on_progress=lambda *at: seen.append(at),
    )
    assert (size, target.read_bytes()) == (len(BODY), BODY)
    assert seen[-1] == (len(BODY), len(BODY))
    assert http.hash_file(target) == DIGEST
    assert list(target.parent.iterdir()) == [target]


def test_file_without_checksum_or_length_is_accepted(serve: Callable[..., Server], tmp_path: Path) -> None:
    server = serve((200, BODY, None))
    assert http.fetch(DownloadSource(server.url), tmp_path / "x", clock=SteppingClock()) == len(BODY)


@pytest.mark.parametrize(
    "first", [(503, b"", 0), (200, BODY[:1000], len(BODY)), broken(BODY)], ids=["busy", "cut-off", "broken"]
)
def test_transient_error_is_retried_after_a_pause(serve: Callable[..., Server], tmp_path: Path, first: Step) -> None:
    server, clock = serve(first, good()), SteppingClock()
    http.fetch(DownloadSource(server.url), tmp_path / "x", sha256=DIGEST, clock=clock)
    assert len(server.asked) == 2
    assert clock.now() == START + http.FIRST_PAUSE_S


def test_persistent_error_is_reported_after_several_attempts(serve: Callable[..., Server], tmp_path: Path) -> None:
    server = serve((200, BODY[:1000], len(BODY)))
    with pytest.raises(DownloadFailed, match="cut off after") as failed:
        http.fetch(DownloadSource(server.url), tmp_path / "x", clock=SteppingClock())
    assert "another mirror" in failed.value.cure
    assert (len(server.asked), list(tmp_path.iterdir())) == (http.ATTEMPTS, [])


@pytest.mark.parametrize(
    ("step", "why"),
    [
        ((404, b"gone", 4), "answered 404"),
        (good(b"<!DOCTYPE html><p>log in"), "sent a web page"),
        (good(b"\n <html>"), "sent a web page"),
        (good(b"something else"), f"expected {DIGEST}"),
    ],
    ids=["missing", "html", "html-later", "checksum"],
)
def test_wrong_file_is_reported_at_once_and_leaves_nothing(
    serve: Callable[..., Server], tmp_path: Path, step: Step, why: str
) -> None:
    server = serve(step)
    old = tmp_path / "x"
    old.write_bytes(b"old")
    with pytest.raises(DownloadFailed, match=why) as failed:
        http.fetch(DownloadSource(server.url), old, sha256=DIGEST, clock=SteppingClock())
    assert "ISO_URL" in failed.value.cure
    assert (len(server.asked), [path.read_bytes() for path in tmp_path.iterdir()]) == (1, [b"old"])


def test_very_slow_server_is_abandoned_after_several_attempts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("homelab.clients.http.SLOW_START_S", 0.05)
    asked: list[bytes] = []

    def trickle(connection: socket.socket) -> None:
        with suppress(OSError), connection:
            asked.append(connection.recv(4096))
            connection.sendall(b"HTTP/1.1 200 OK\r\nContent-Length: 1000000\r\n\r\n")
            for _ in range(500):
                connection.sendall(b"x")
                gone.wait(0.01)

    def accept() -> None:
        with suppress(OSError):
            while True:
                Thread(target=trickle, args=(listener.accept()[0],), daemon=True).start()

    gone = Event()
    with socket.create_server(("127.0.0.1", 0)) as listener:
        url = f"http://127.0.0.1:{listener.getsockname()[1]}/x.img"
        Thread(target=accept, daemon=True).start()
        with pytest.raises(DownloadFailed, match="slower than 50 kB/s"):
            http.fetch(DownloadSource(url), tmp_path / "x", clock=SteppingClock())
        gone.set()
        listener.shutdown(socket.SHUT_RDWR)
    assert (len(asked), list(tmp_path.iterdir())) == (http.ATTEMPTS, [])


def test_unreachable_server_is_reported_after_several_attempts(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
    with pytest.raises(DownloadFailed, match=r"no connection: .*refused"):
        http.fetch(DownloadSource(f"http://127.0.0.1:{port}/x"), tmp_path / "x", clock=SteppingClock())


@pytest.mark.parametrize("url", ["no address", "ftp://127.0.0.1/x", "http://"])
def test_invalid_address_is_reported_immediately(tmp_path: Path, url: str) -> None:
    clock = SteppingClock()
    with pytest.raises(DownloadFailed, match="HTTPS_PROXY is invalid"):
        http.fetch(DownloadSource(url), tmp_path / "x", clock=clock)
    assert clock.now() == START


def test_untrusted_server_is_reported_after_several_attempts(tmp_path: Path) -> None:
    from support.https_server import https_server, json_reply

    clock = SteppingClock()
    with https_server(tmp_path, lambda _: json_reply()) as server, pytest.raises(DownloadFailed, match="not trusted"):
        http.fetch(DownloadSource(f"https://127.0.0.1:{server.port}/x"), tmp_path / "x", clock=clock)
    assert clock.now() - START == 1 + 2 + 4


def test_directory_that_cannot_be_written_is_named(serve: Callable[..., Server], tmp_path: Path) -> None:
    (tmp_path / "file").write_text("in the way")
    with pytest.raises(DownloadFailed, match="/file/x: "):
        http.fetch(DownloadSource(serve(good()).url), tmp_path / "file" / "x", clock=SteppingClock())


def test_proxy_of_the_environment_is_used(
    serve: Callable[..., Server], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    proxy = serve(good())
    monkeypatch.setenv("http_proxy", proxy.url)
    monkeypatch.setenv("no_proxy", "")
    http.fetch(DownloadSource("http://images.example/x.img"), tmp_path / "x", clock=SteppingClock())
    assert proxy.asked == ["http://images.example/x.img"]


def test_text_is_read_unless_it_is_large_or_no_text(serve: Callable[..., Server]) -> None:
    assert http.fetch_text(serve(good(b"abc  x.img\n")).url, clock=SteppingClock()) == "abc  x.img\n"
    with pytest.raises(DownloadFailed, match="larger than 100 bytes"):
        http.fetch_text(serve(good()).url, max_bytes=100, clock=SteppingClock())
    with pytest.raises(DownloadFailed, match="not a text file") as failed:
        http.fetch_text(serve(good(b"\xff\xfe")).url, clock=SteppingClock(), setting="K3S_INSTALL_URL")
    assert "K3S_INSTALL_URL" in failed.value.cure
