"""An HTTP server that receives notifications."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from email.header import decode_header, make_header
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from threading import Thread
from typing import NamedTuple

import pytest


class Message(NamedTuple):
    """A request as it arrived."""

    path: str
    text: str
    title: str
    priority: str = ""


@dataclass
class Receiver:
    """Listens on loopback, and answers with `status`."""

    url: str = ""
    status: int = 200
    got: list[Message] = field(default_factory=list)

    def taken(self) -> list[Message]:
        """What has arrived since the last call."""
        got, self.got = self.got, []
        return got


@pytest.fixture
def receiver() -> Iterator[Receiver]:
    with receiving() as started:
        yield started


@contextmanager
def receiving() -> Iterator[Receiver]:
    receiver = Receiver()

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            if self.path.startswith("/api/push/"):  # as Uptime Kuma 1.x
                self.send_error(404)
            else:
                self.do_GET()

        def do_GET(self) -> None:
            text = self.rfile.read(int(self.headers.get("Content-Length", 0))).decode()
            title = str(make_header(decode_header(self.headers.get("Title", ""))))  # ntfy decodes RFC 2047
            receiver.got.append(Message(self.path, text, title, self.headers.get("X-Priority", "")))
            self.send_response(receiver.status)
            self.end_headers()

        def log_message(self, *_: object) -> None:
            """Suppress the request log."""

    server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    receiver.url = f"http://127.0.0.1:{server.server_port}"
    Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
    yield receiver
    server.shutdown()
    server.server_close()
