"""Downloads files and sends messages over HTTP.

An interrupted download is resumed, and only complete, verified files are moved into place.
"""

from __future__ import annotations

import email.utils
import fcntl
import hashlib
import json
import os
import re
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from io import BufferedRandom
from pathlib import Path
from typing import TYPE_CHECKING, Any, BinaryIO, NamedTuple, TypeVar

from homelab.errors import HomelabError
from homelab.runtime import private_files
from homelab.runtime.clock import Clock

if TYPE_CHECKING:
    from requests import Response


Result = TypeVar("Result")

CONNECT_TIMEOUT_S = 10.0
READ_TIMEOUT_S = 30.0
SEND_TIMEOUT_S = 10.0
SEND_RETRIES = 2
"""How often `send` retries a connection that could not be established."""
ATTEMPTS = 4
FIRST_PAUSE_S = 1.0
LONGEST_PAUSE_S = 10.0
CHUNK_BYTES = 1 << 20
MIN_BYTES_PER_S = 50_000
SLOW_START_S = 60.0
"""MIN_BYTES_PER_S is not enforced during this time."""
ABANDONED_AFTER_S = 86_400.0
STALLED_AFTER_S = 60.0
"""How long another process that downloads the same file may make no progress."""
POLL_S = 1.0
PARTIAL = 206
RANGE_NOT_SATISFIABLE = 416
TEMPORARY_STATUSES = frozenset({408, 425, 429, 500, 502, 503, 504})
HTML_STARTS = (b"<!doctype html", b"<html")


class NotFetched(HomelabError):
    """The download failed, or returned something else than the expected file."""


class TemporaryFailure(NotFetched):
    """A failure that may go away, so that the download is tried again."""


class Source(NamedTuple):
    """The URL to download, and the setting to name in errors."""

    url: str
    setting: str = "ISO_URL"

    def failed(self, why: str) -> NotFetched:
        return NotFetched(f"download of {self.url}", why, f"set {self.setting} to an address that has the file")

    def wrong_checksum(self, found: str, wanted: str) -> NotFetched:
        cure = f"set {self.setting} to a mirror that has it whole"
        if self.setting == "ISO_URL":
            cure = "compare IMAGE_SHA256 with the SHA256SUMS beside it, or remove it; else set ISO_URL to a mirror"
        return NotFetched(f"download of {self.url}", f"its sha256 is {found}, wanted {wanted}", cure)

    def interrupted(self, why: str) -> TemporaryFailure:
        cure = f"run again; if it stays so, set {self.setting} to another mirror or check HTTPS_PROXY"
        return TemporaryFailure(f"download of {self.url}", why, cure)


class Beginning(NamedTuple):
    """The first bytes of a file, and its full size; 0 if the server does not say."""

    content: bytes
    total_bytes: int


class Small(NamedTuple):
    """A small file, and the time of its Last-Modified header in Unix seconds."""

    content: bytes
    modified_at: float | None


class _PartialFile(NamedTuple):
    """An unfinished download: a hidden file beside the target, and a note of its version on the server.

    `suffix` tells the file of one process from the one that all processes share.
    """

    target: Path
    suffix: str = ""

    @property
    def path(self) -> Path:
        return self.target.with_name(f".{self.target.name}{self.suffix}.part")

    @property
    def version_path(self) -> Path:
        return self.target.with_name(f".{self.target.name}{self.suffix}.version")

    def version_of(self, url: str) -> str:
        """The ETag or date of the version that was being downloaded from this URL; empty if it cannot be resumed."""
        try:
            noted = json.loads(self.version_path.read_text(encoding="utf-8"))
        except (OSError, ValueError):
            return ""
        return str(noted.get("version", "")) if isinstance(noted, dict) and noted.get("url") == url else ""

    def note_version(self, url: str, response: Response) -> None:
        """Note the version that is being downloaded. A weak ETag is ignored, since it does not identify the bytes."""
        tag = response.headers.get("ETag", "")
        date = response.headers.get("Last-Modified", "")
        version = tag if tag.startswith('"') else date
        with open(self.version_path, "w", encoding="utf-8", opener=private_files.opener) as file:
            json.dump({"url": url, "version": version}, file)

    def remove(self) -> None:
        self.path.unlink(missing_ok=True)
        self.version_path.unlink(missing_ok=True)


def fetch(
    source: Source,
    target: Path,
    *,
    sha256: str | None = None,
    clock: Clock,
    on_progress: Callable[[int, int], None] | None = None,
    say: Callable[[str], None] = lambda _: None,
) -> int:
    """Download to `target`, which is created only once the file is complete and verified. Returns its size in bytes.

    Resumes an interrupted download, also of an earlier run, if the server still has that version. `on_progress` gets
    the bytes so far and in total (0 if unknown); `say` gets a message if another process is downloading the same file.
    Raises NotFetched after ATTEMPTS tries.
    """
    partial = _PartialFile(target)

    def once() -> int:
        nonlocal partial
        try:
            private_files.make_folder(target.parent)
            with _locked(partial, f"download of {source.url}", clock, say) as (partial, file):
                if sha256 is not None and is_whole(target, sha256):
                    partial.remove()
                    return target.stat().st_size
                return _complete(source, partial, file, sha256, on_progress)
        except OSError as error:
            with suppress(OSError):
                partial.remove()
            cure = f"free some space there, or make {target.parent} writable"
            raise NotFetched(f"file {target}", error.strerror or str(error), cure) from error

    return _retry(once, clock)


def fetch_text(url: str, *, max_bytes: int = 1_000_000, clock: Clock, setting: str = "ISO_URL") -> str:
    """Download a small text, such as an install script. Raises NotFetched, also if it is too large, HTML or binary."""
    try:
        return fetch_small(url, max_bytes=max_bytes, clock=clock, setting=setting).content.decode()
    except UnicodeDecodeError as error:
        raise Source(url, setting).failed("it is no text") from error


def fetch_small(
    url: str, *, max_bytes: int = 1_000_000, clock: Clock, setting: str = "ISO_URL", attempts: int = ATTEMPTS
) -> Small:
    """Download a small file, such as SHA256SUMS. Raises NotFetched, also if it is too large or HTML."""
    source = Source(url, setting)

    def once() -> Small:
        data = bytearray()
        with _opened(source) as response:
            for chunk in _chunks(source, response):
                data += chunk
                if len(data) > max_bytes:
                    raise source.failed(f"it is larger than {max_bytes} bytes, so it is something else")
            return Small(bytes(data), _modified_at(response))

    return _retry(once, clock, attempts)


def first_bytes(url: str, count: int) -> Beginning:
    """Download the first bytes of a file: at least `count`, unless it is shorter. Not retried. Raises NotFetched."""
    source = Source(url)
    data = bytearray()
    with _opened(source, {"Range": f"bytes=0-{count - 1}"}, (PARTIAL,)) as response:
        for chunk in _chunks(source, response):
            data += chunk
            if len(data) >= count:
                break
        total = re.fullmatch(r"bytes \d+-\d+/(\d+)", response.headers.get("Content-Range", ""))
        return Beginning(bytes(data), int(total[1]) if total else _length(response))


def send(method: str, url: str, **content: Any) -> str:
    """Send a message. Return why it did not arrive, or an empty string if it did.

    A redirect is not followed, because that would lose the message.
    """
    import requests
    from requests.adapters import HTTPAdapter

    try:
        with requests.Session() as session:
            session.mount(url.partition("//")[0], HTTPAdapter(max_retries=SEND_RETRIES))
            answer = session.request(method, url, timeout=SEND_TIMEOUT_S, allow_redirects=False, stream=True, **content)
    except (requests.RequestException, OSError, ValueError) as error:
        return short_reason(error)
    return "" if answer.status_code < 300 else f"it answered {answer.status_code} {answer.reason}"


def sha256_of(path: Path) -> str:
    """The file's SHA-256 in hex. Raises OSError."""
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def is_whole(path: Path, sha256: str) -> bool:
    """Does the file exist, and have this SHA-256?"""
    try:
        return sha256_of(path) == sha256.lower()
    except OSError:
        return False


@contextmanager
def _locked(
    partial: _PartialFile, what: str, clock: Clock, say: Callable[[str], None]
) -> Iterator[tuple[_PartialFile, BufferedRandom]]:
    """Open the partial file for appending, and lock it.

    Waits while another process is downloading to it. If that one makes no progress, uses a separate partial file.
    """
    size = -1
    grown_at = 0.0
    while True:
        with open(partial.path, "a+b", opener=private_files.opener) as file:
            status = os.fstat(file.fileno())
            if _lock(file):
                if partial.path.exists() and partial.path.stat().st_ino == status.st_ino:
                    yield partial, file
                    return
                continue  # the other process has moved or removed the file meanwhile
        if size < 0:
            say(f"{what}: waiting for another process that does the same")
        if status.st_size != size:
            size = status.st_size
            grown_at = clock.now()
        elif clock.now() - grown_at >= STALLED_AFTER_S:
            say(f"{what}: that process makes no progress, so it is downloaded a second time")
            partial = _PartialFile(partial.target, f".{os.getpid()}")
        clock.sleep(POLL_S)


def _lock(file: BufferedRandom) -> bool:
    """Lock the file if no other process has locked it; returns whether that worked."""
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    except OSError:  # a file system without locks
        return True
    return True


def _complete(
    source: Source,
    partial: _PartialFile,
    file: BufferedRandom,
    sha256: str | None,
    on_progress: Callable[[int, int], None] | None,
) -> int:
    """Download the rest of a partial file, verify it and move it into place. Returns its size in bytes.

    Removes the partial file if its checksum is wrong or it is empty.
    """
    try:
        resumed_at, found = _save(source, partial, file, on_progress)
        if sha256 is not None and found != sha256.lower():
            partial.remove()
            if resumed_at:
                raise source.interrupted("the part from an earlier run does not fit the rest")
            raise source.wrong_checksum(found, sha256)
        size = file.tell()
        partial.path.replace(partial.target)
        partial.version_path.unlink(missing_ok=True)
        return size
    finally:
        if partial.path.exists() and partial.path.stat().st_size == 0:
            partial.remove()


def remove_others(target: Path, pattern: str, clock: Clock) -> None:
    """Remove other files beside `target` that match `pattern`, and their partial files if unchanged for a day."""
    folder = target.parent
    since = clock.now() - ABANDONED_AFTER_S
    with suppress(OSError):
        partial_files = [*folder.glob(f".{pattern}*.part"), *folder.glob(f".{pattern}*.version")]
        abandoned = [path for path in partial_files if path.stat().st_mtime < since]
        for path in (*(path for path in folder.glob(pattern) if path != target), *abandoned):
            path.unlink()


def _save(
    source: Source, partial: _PartialFile, file: BufferedRandom, on_progress: Callable[[int, int], None] | None
) -> tuple[int, str]:
    """Download to the end of the file and flush it to disk.

    Returns the position at which the download was resumed (0 if it started over), and the SHA-256 of the whole file.
    """
    existing = file.seek(0, os.SEEK_END)
    version = partial.version_of(source.url) if existing else ""
    headers = {"Range": f"bytes={existing}-", "If-Range": version} if version else {}
    with _opened(source, headers, (PARTIAL, RANGE_NOT_SATISFIABLE) if version else ()) as response:
        position = _position(source, partial, response, existing)
        digest = hashlib.sha256()
        if position:
            file.seek(0)
            digest = hashlib.file_digest(file, "sha256")
        else:
            file.truncate(0)
            partial.note_version(source.url, response)
        done = position
        total = _length(response) and position + _length(response)
        for chunk in _chunks(source, response) if response.status_code != RANGE_NOT_SATISFIABLE else ():
            file.write(chunk)
            digest.update(chunk)
            done += len(chunk)
            if on_progress is not None:
                on_progress(done, total)
        file.flush()
        os.fsync(file.fileno())
    return position, digest.hexdigest()


def _position(source: Source, partial: _PartialFile, response: Response, existing: int) -> int:
    """The position in the file where the response starts: after the `existing` bytes, or 0 if it is the whole file."""
    where = response.headers.get("Content-Range", "")
    if response.status_code == 200:
        return 0
    if where == f"bytes */{existing}" or (response.status_code == PARTIAL and where.startswith(f"bytes {existing}-")):
        return existing
    partial.remove()
    raise source.interrupted(f"the server resumed it at another position: {response.status_code} {where}")


@contextmanager
def _opened(
    source: Source, headers: Mapping[str, str] | None = None, accepted: Sequence[int] = ()
) -> Iterator[Response]:
    """Send a GET through the proxies of the environment. Raises NotFetched unless the status is 200 or `accepted`."""
    import requests

    try:
        # without compression, so that Content-Length is the length of the file
        sent = {"Accept-Encoding": "identity", **(headers or {})}
        response = requests.get(source.url, stream=True, timeout=(CONNECT_TIMEOUT_S, READ_TIMEOUT_S), headers=sent)
    except (
        requests.exceptions.InvalidURL,
        requests.exceptions.InvalidSchema,
        requests.exceptions.MissingSchema,
    ):  # which may quote the password of a proxy
        why = (
            "that is no usable address, or HTTP_PROXY or HTTPS_PROXY has none (in a password write / as %2F, # as %23)"
        )
        raise source.failed(why) from None
    except requests.exceptions.SSLError as error:
        cure = "check the clock here; behind a proxy that opens TLS, set REQUESTS_CA_BUNDLE to its CA"
        why = f"its certificate is not trusted: {short_reason(error)}"
        raise NotFetched(f"download of {source.url}", why, cure) from error
    except requests.RequestException as error:
        raise source.interrupted(f"no connection: {short_reason(error)}") from error
    with response:
        if response.status_code in TEMPORARY_STATUSES:
            raise source.interrupted(f"the server answered {response.status_code} {response.reason}")
        if response.status_code not in (200, *accepted):
            raise source.failed(f"the server answered {response.status_code} {response.reason}")
        yield response


def _chunks(source: Source, response: Response) -> Iterator[bytes]:
    """The body in chunks. Raises NotFetched if it is HTML, too slow, or shorter than Content-Length (urllib3 checks).

    Measures real time instead of the run's clock, since the network does.
    """
    from urllib3.exceptions import HTTPError

    done = 0
    began_at = time.monotonic()
    try:
        while chunk := response.raw.read1(CHUNK_BYTES, decode_content=True):
            if done == 0 and chunk[:64].lstrip().lower().startswith(HTML_STARTS):
                raise source.failed("a web page came instead of the file")
            done += len(chunk)
            yield chunk
            if time.monotonic() - began_at > SLOW_START_S + done / MIN_BYTES_PER_S:
                raise source.interrupted(f"slower than {MIN_BYTES_PER_S // 1000} kB/s: {done} bytes so far")
    except HTTPError as error:
        raise source.interrupted(f"cut off after {done} bytes: {short_reason(error)}") from error


def _length(response: Response) -> int:
    text = response.headers.get("Content-Length", "")
    return int(text) if re.fullmatch(r"[0-9]{1,18}", text) else 0


def _modified_at(response: Response) -> float | None:
    try:
        return email.utils.parsedate_to_datetime(response.headers.get("Last-Modified", "")).timestamp()
    except ValueError:
        return None


def _retry(once: Callable[[], Result], clock: Clock, attempts: int = ATTEMPTS) -> Result:
    """Call `once` until it succeeds, with growing pauses after temporary failures."""
    import tenacity

    retrying = tenacity.Retrying(
        retry=tenacity.retry_if_exception_type(TemporaryFailure),
        stop=tenacity.stop_after_attempt(attempts),
        wait=tenacity.wait_exponential(multiplier=FIRST_PAUSE_S, max=LONGEST_PAUSE_S),
        sleep=clock.sleep,
        reraise=True,
    )
    return retrying(once)


def short_reason(error: Exception) -> str:
    """The text of the innermost error that an exception of requests wraps: there is the actual reason."""
    inner: BaseException = error
    while isinstance(getattr(inner, "reason", None) or (inner.args[0] if inner.args else None), BaseException):
        inner = getattr(inner, "reason", None) or inner.args[0]
    return str(inner).rpartition(": ")[2] or type(inner).__name__


class DownloadCache(NamedTuple):
    """A cache folder. `bring` downloads the file at a URL to a path, if no file with this SHA-256 is there.

    With `is_read_only`, as in a dry run, no text is stored.
    """

    folder: Path
    bring: Callable[[str, Path, str], object]
    is_read_only: bool = False

    def downloaded(self, url: str, name: str, sha256: str) -> BinaryIO:
        """The file at a URL, open for reading. Raises NotFetched."""
        path = self.folder / name
        self.bring(url, path, sha256)
        return path.open("rb")

    def text(self, name: str) -> str:
        """The text that `keep_text` stored; empty if it cannot be read."""
        try:
            return (self.folder / name).read_text(encoding="utf-8")
        except (OSError, UnicodeDecodeError):
            return ""

    def keep_text(self, name: str, text: str) -> None:
        """Store a text for later runs. It is no error if that fails."""
        if self.is_read_only:
            return
        with suppress(OSError):
            private_files.make_folder(self.folder)
            private_files.write_whole(self.folder / name, text)
