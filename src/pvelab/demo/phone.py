"""The owner's phone in the demo's shell: it receives notifications as ntfy does, and keeps them until they are read."""

import textwrap
from collections.abc import Iterator
from contextlib import contextmanager
from email.header import decode_header, make_header
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from threading import Thread

from pvelab.demo.stage import BOLD, show

UNREAD_FILE = "phone.txt"


@contextmanager
def receiving(folder: Path) -> Iterator[str]:
    """Listen on loopback, and yield the value for NOTIFY_URL."""

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            title = make_header(decode_header(self.headers.get("Title", "")))
            body = self.rfile.read(int(self.headers.get("Content-Length", 0))).decode(errors="replace")
            with (folder / UNREAD_FILE).open("a", encoding="utf-8") as unread:
                unread.write(f"{title}\n{body.rstrip()}\n")

            self.send_response(HTTPStatus.OK)
            self.end_headers()

        def log_message(self, *_: object, **__: object) -> None:
            """Keep the request log out of the shell."""

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}/phone"
        finally:
            server.shutdown()


def show_unread(folder: Path) -> None:
    """Print what has arrived since the last call."""
    unread = folder / UNREAD_FILE
    if unread.exists():
        show("Your phone shows:", BOLD)
        show(textwrap.indent(unread.read_text(encoding="utf-8").rstrip(), "  "))
        unread.unlink()
