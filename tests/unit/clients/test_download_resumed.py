"""An interrupted download resumes if the server still has the same version."""

from __future__ import annotations

import errno
import fcntl
import hashlib
import json
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, closing
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Thread
from unittest.mock import Mock

import pytest

from homelab.clients import http
from homelab.clients.http import DownloadFailed, DownloadSource
from support.clock import START, SteppingClock

BODY = b"cloud image " * 100_000
HALF = len(BODY) // 2
DIGEST = hashlib.sha256(BODY).hexdigest()
TAG, DATE = '"1-1"', "Thu, 09 Oct 2025 08:53:20 GMT"
KNOWN = {"ETag": TAG, "Last-Modified": DATE}


NO_HEADERS: Mapping[str, str] = {}


class Step:
    """One answer; `length` is announced, the connection ends after the body."""

    def __init__(
        self, status: int, body: bytes, headers: Mapping[str, str] = NO_HEADERS, length: int | None = None
    ) -> None:
        self.status, self.body = status, body
        self.headers = {"Content-Length": str(len(body) if length is None else length), **headers}


def half(known: Mapping[str, str] = KNOWN) -> Step:
    return Step(200, BODY[:HALF], known, len(BODY))


def rest(first: int = HALF, body: bytes = BODY) -> Step:
    where = f"bytes {first}-{len(body) - 1}/{len(body)}"
    return Step(206, body[first:], {"Content-Range": where, **KNOWN})


class Server:
    """Sends scripted responses in order, and records the requests."""

    def __init__(self, steps: list[Step]) -> None:
        self.asked: list[tuple[str | None, str | None]] = []
        outer = self

        class Handler(BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                outer.asked.append((self.headers.get("Range"), self.headers.get("If-Range")))
                step = steps.pop(0)
                self.send_response(step.status)
                for name, value in step.headers.items():
                    self.send_header(name, value)
                self.end_headers()
                self.wfile.write(step.body)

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


Serve = Callable[..., Server]


@pytest.fixture
def serve(monkeypatch: pytest.MonkeyPatch) -> Iterator[Serve]:
    for name in ("http_proxy", "HTTP_PROXY", "all_proxy", "ALL_PROXY"):
        monkeypatch.delenv(name, raising=False)
    with ExitStack() as stack:
        yield lambda *steps: stack.enter_context(closing(Server(list(steps))))


def fetched(server: Server, folder: Path, sha256: str | None = DIGEST) -> bytes:
    target = folder / "x.img"
    assert http.fetch(DownloadSource(server.url), target, sha256=sha256, clock=SteppingClock()) == len(
        target.read_bytes()
    )
    assert [path.name for path in folder.iterdir()] == ["x.img"]
    return target.read_bytes()


def test_resumed_download_requests_the_remainder_and_reports_total_progress(serve: Serve, tmp_path: Path) -> None:
    server, seen = serve(half(), rest()), list[tuple[int, int]]()
    http.fetch(
        DownloadSource(server.url),
        tmp_path / "x",
        sha256=DIGEST,
        clock=SteppingClock(),
        on_progress=lambda *at: seen.append(at),
    )
    assert (tmp_path / "x").read_bytes() == BODY
    assert server.asked == [(None, None), (f"bytes={HALF}-", TAG)]
    assert {total for _, total in seen} == {len(BODY)}
    assert seen[-1][0] == len(BODY)
    assert [done for done, _ in seen] == sorted(done for done, _ in seen)


@pytest.mark.parametrize(
    ("known", "asked"),
    [
        ({"Last-Modified": DATE}, (f"bytes={HALF}-", DATE)),
        ({"ETag": 'W/"1"', "Last-Modified": DATE}, (f"bytes={HALF}-", DATE)),
        ({}, (None, None)),
    ],
    ids=["date", "weak-tag", "nothing"],
)
def test_version_is_identified_by_etag_or_else_by_date(
    serve: Serve, tmp_path: Path, known: dict[str, str], asked: tuple[str | None, str | None]
) -> None:
    server = serve(half(known), rest() if known else Step(200, BODY))
    assert fetched(server, tmp_path) == BODY
    assert server.asked[1] == asked


def test_changed_file_is_downloaded_in_full(serve: Serve, tmp_path: Path) -> None:
    newer = BODY[::-1]
    server = serve(half(), Step(200, newer, {"ETag": '"2"'}))
    assert fetched(server, tmp_path, hashlib.sha256(newer).hexdigest()) == newer


@pytest.mark.parametrize(
    "wrong",
    [
        rest(HALF - 5),
        Step(416, b"no", {"Content-Range": f"bytes */{HALF - 1}"}),
        rest(body=BODY[:HALF] + bytes(len(BODY) - HALF)),
    ],
    ids=["other-place", "shorter", "other-rest"],
)
def test_mismatched_remainder_is_discarded_with_the_partial_file(serve: Serve, tmp_path: Path, wrong: Step) -> None:
    server = serve(half(), wrong, Step(200, BODY, KNOWN))
    assert fetched(server, tmp_path) == BODY
    assert server.asked[-1] == (None, None)


def test_complete_partial_file_is_only_renamed(serve: Serve, tmp_path: Path) -> None:
    (tmp_path / ".x.img.part").write_bytes(BODY)
    server = serve(Step(416, b"nothing more", {"Content-Range": f"bytes */{len(BODY)}"}))
    (tmp_path / ".x.img.version").write_text(json.dumps({"url": server.url, "version": TAG}))
    assert fetched(server, tmp_path) == BODY


@pytest.mark.parametrize("note", ["", "no json", "[]", '{"url": "http://other.example/x", "version": "1"}'])
def test_partial_download_of_another_or_unknown_file_is_restarted(serve: Serve, tmp_path: Path, note: str) -> None:
    (tmp_path / ".x.img.part").write_bytes(b"something")
    if note:
        (tmp_path / ".x.img.version").write_text(note)
    server = serve(Step(200, BODY))
    assert fetched(server, tmp_path) == BODY
    assert server.asked == [(None, None)]


def test_download_without_a_checksum_also_resumes(serve: Serve, tmp_path: Path) -> None:
    assert fetched(serve(half(), rest()), tmp_path, None) == BODY


def test_partial_download_is_kept_unless_it_is_empty(serve: Serve, tmp_path: Path) -> None:
    steps = [half(), *(Step(206, b"", {"Content-Range": f"bytes {HALF}-/"}, 1) for _ in range(3))]
    with pytest.raises(DownloadFailed, match="cut off after 0 bytes"):
        fetched(serve(*steps), tmp_path)
    assert [path.name for path in sorted(tmp_path.iterdir())] == [".x.img.part", ".x.img.version"]
    assert (tmp_path / ".x.img.part").read_bytes() == BODY[:HALF]

    with pytest.raises(DownloadFailed, match="cut off after 0 bytes"):
        http.fetch(
            DownloadSource(serve(*(Step(200, b"", length=9) for _ in range(4))).url),
            tmp_path / "y",
            clock=SteppingClock(),
        )
    assert [path.name for path in tmp_path.iterdir() if "y" in path.name] == []


def test_run_that_waited_for_another_reuses_its_download(tmp_path: Path) -> None:
    """The other run locks the partial file, extends it, and finally renames it."""
    half, clock = tmp_path / ".x.img.part", SteppingClock()
    others = half.open("wb")
    fcntl.flock(others, fcntl.LOCK_EX)

    def bring() -> None:
        """Write one byte per second, and the rest after five minutes."""
        if others.closed:
            return
        others.write(BODY[others.tell() : others.tell() + 1])
        others.flush()
        if clock.now() >= START + 300:
            half.write_bytes(BODY)
            half.replace(tmp_path / "x.img")
            others.close()

    clock.subscribe(bring)
    said: list[str] = []
    url = "http://127.0.0.1:9/x.img"
    assert http.fetch(DownloadSource(url), tmp_path / "x.img", sha256=DIGEST, clock=clock, say=said.append)
    assert [path.name for path in tmp_path.iterdir()] == ["x.img"]
    assert said == [f"download of {url}: waiting for another process that is downloading the same file"]


def test_first_bytes_are_read_even_if_the_server_ignores_the_range(serve: Serve) -> None:
    server = serve(Step(206, BODY[:10], {"Content-Range": "bytes 0-9/100"}), Step(200, BODY), Step(404, b""))
    assert http.fetch_prefix(server.url, 10) == http.FilePrefix(BODY[:10], 100)
    whole = http.fetch_prefix(server.url, 10)
    assert whole.content.startswith(BODY[:10])
    assert whole.total_bytes == len(BODY)
    with pytest.raises(DownloadFailed, match="answered 404"):
        http.fetch_prefix(server.url, 10)
    assert server.asked == [("bytes=0-9", None)] * 3


def test_first_bytes_of_a_shorter_file_are_all_of_it(serve: Serve) -> None:
    assert http.fetch_prefix(serve(Step(200, b"short")).url, 10) == http.FilePrefix(b"short", 5)


@pytest.mark.parametrize(("date", "seconds"), [(DATE, START), ("yesterday", None)])
def test_a_small_file_comes_with_its_date(serve: Serve, date: str, seconds: float | None) -> None:
    small = http.fetch_small(serve(Step(200, b"sum", {"Last-Modified": date})).url, clock=SteppingClock())
    assert (small.content, small.modified_at) == (b"sum", seconds)


def test_only_older_copies_and_abandoned_partial_files_are_removed(tmp_path: Path) -> None:
    names = ("11-a.img", "22-a.img", "33-b.img", "a.img", ".22-a.img.part", ".22-a.img.version")
    for name in names:
        (tmp_path / name).write_text("x")
    modified_at = (tmp_path / ".22-a.img.part").stat().st_mtime

    http.remove_other_versions(tmp_path / "11-a.img", "[0-9][0-9]-a.img", SteppingClock(modified_at + 80_000))
    assert {path.name for path in tmp_path.iterdir()} == {*names} - {"22-a.img"}
    http.remove_other_versions(tmp_path / "11-a.img", "[0-9][0-9]-a.img", SteppingClock(modified_at + 90_000))
    assert {path.name for path in tmp_path.iterdir()} == {"11-a.img", "33-b.img", "a.img"}


def test_download_works_on_a_file_system_without_locks(
    serve: Serve, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(fcntl, "flock", Mock(side_effect=OSError(errno.ENOLCK, "No locks available")))

    assert fetched(serve(Step(200, BODY)), tmp_path) == BODY


def test_partial_file_that_another_run_removes_just_before_it_is_locked_is_created_again(
    serve: Serve, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    flock = fcntl.flock

    def remove_and_lock(file: int, operation: int) -> None:
        monkeypatch.setattr(fcntl, "flock", flock)
        (tmp_path / ".x.img.part").unlink()
        flock(file, operation)

    monkeypatch.setattr(fcntl, "flock", remove_and_lock)

    assert fetched(serve(Step(200, BODY)), tmp_path) == BODY
