"""A stand-in for ntfy on loopback, in simulated time.

Its answers are those of ntfy 2.21, or with `is_old` of 2.11. The daily limit and the batches are those of ntfy.sh.
"""

import re
from contextlib import contextmanager
from email.header import decode_header, make_header
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from threading import Thread
from typing import NamedTuple
from urllib.parse import parse_qsl, urlsplit

DAY_S = 86_400
MESSAGES_PER_DAY = 250
BATCH_S = 1
"""A message cannot be cancelled for this long."""
UNITS_S = {"s": 1, "m": 60, "h": 3600, "d": DAY_S}


class Published(NamedTuple):
    topic: str
    name: str | None
    title: str
    text: str
    priority: str
    stored_at: float
    at: float
    """When subscribers get it."""


class Ntfy:
    """Use `topic_url` as NOTIFY_URL, and `alarm_url` as PING_URL. With `refusal`, every request gets that status."""

    def __init__(self, clock):
        self.clock = clock
        self.url = ""
        self.is_old = False
        self.refusal = 0
        self.requests = []
        """The time of each one."""
        self.stored = []
        """What has not been taken, in the order of arrival."""

    @property
    def topic_url(self):
        return f"{self.url}/private-topic"

    @property
    def alarm_url(self):
        return f"{self.topic_url}/schedule?delay=1h"

    @property
    def waiting(self):
        return [message for message in self.stored if message.at > self.clock.now()]

    def taken(self):
        """Return what a subscriber has got since the last call."""
        due = [message for message in self.stored if message.at <= self.clock.now()]
        self.stored = self.waiting
        return sorted(due, key=lambda message: message.at)

    def answer(self, method, target, headers, text):
        """Handle a request, and return its status."""
        now, url = self.clock.now(), urlsplit(target)
        self.requests.append(now)
        path = re.fullmatch(r"/([\w-]{1,64})(?:/([\w-]{1,64}))?", url.path, re.ASCII)
        if self.refusal:
            return self.refusal
        if path is None or (self.is_old and path[2]) or (method == "DELETE" and not path[2]):
            return 404
        if sum(at // DAY_S == now // DAY_S for at in self.requests) > MESSAGES_PER_DAY:
            return 429
        delay = dict(parse_qsl(url.query)).get("delay", "")
        delay_s = int(delay[:-1]) * UNITS_S[delay[-1]] if re.fullmatch(r"\d+[smhd]", delay) else 0
        if delay and not 10 <= delay_s <= 3 * DAY_S:
            return 400
        for message in self.waiting:
            is_in_batch = method == "DELETE" and now - message.stored_at < BATCH_S
            if message.name and message[:2] == path.groups() and not is_in_batch:
                self.stored.remove(message)
        if method == "POST":
            title = str(make_header(decode_header(headers.get("Title", ""))))
            self.stored.append(Published(*path.groups(), title, text, headers["X-Priority"], now, now + delay_s))
        return 200


@contextmanager
def serving_ntfy(clock):
    ntfy = Ntfy(clock)

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self):
            text = self.rfile.read(int(self.headers.get("Content-Length", 0))).decode()
            self.send_response(ntfy.answer(self.command, self.path, self.headers, text))
            self.end_headers()

        def do_DELETE(self):
            self.do_POST()

        def log_message(self, *_):
            """Suppress the request log."""

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        ntfy.url = f"http://127.0.0.1:{server.server_port}"
        Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield ntfy
        finally:
            server.shutdown()
