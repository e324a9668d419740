"""The log of one run. It stays in memory until the run changes something or fails, and never makes a run fail."""

import logging
import re
from collections import deque
from collections.abc import Callable, Collection
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO

from homelab.model.settings import Secret
from homelab.report.redact import make_printable, redact_text
from homelab.runtime import activity
from homelab.state import log_files

MAX_HEAD_BYTES = 4 << 20
MAX_TAIL_BYTES = 1 << 20
"""A log that exceeds both limits together loses entries from the middle, because its end says what went wrong."""
MAX_ENTRY_CHARS = 50_000
_STYLE_CODES = re.compile(r"\x1b\[[0-9;]*m")


class RunLog(logging.Handler):
    """Collects log records without their secrets. After the first change, each is written to the file immediately."""

    def __init__(
        self, directory: Path, kind: str, header: Callable[[], str], secrets: Callable[[], Collection[Secret]]
    ) -> None:
        """`header` returns the first lines of the file, and `secrets` the secrets that are known so far."""
        super().__init__()
        self.path: Path | None = None
        """The file, unless there is none or it could not be written."""
        self._directory = directory
        self._kind = kind
        self._header = header
        self._secrets = secrets
        self._started = logging.makeLogRecord({})  # it only holds the time, in the form that the formatter needs
        self._is_kept = False
        self._file: BinaryIO | None = None
        self._pending: list[str] = []
        self._head_bytes = 0
        self._tail: deque[str] = deque()
        self._tail_bytes = 0
        self._omitted_count = 0

    def emit(self, record: logging.LogRecord) -> None:
        with suppress(Exception):  # as in logging's own handlers, a record that cannot be formatted stops nothing
            self._add(record)

    def _add(self, record: logging.LogRecord) -> None:
        """Write the record, or hold it back while there is no file or once the head of the log is full."""
        if record.name == activity.changes.name:  # this is no entry, but the signal to create the file
            self._keep(self._kind + getattr(record, "log_suffix", ""))
            return

        entry = self._format_entry(record)
        size = len(entry.encode())
        self._head_bytes += size
        if self._head_bytes > MAX_HEAD_BYTES:
            self._add_to_tail(entry, size)
        elif self._is_kept:
            self._write(entry)
        else:
            self._pending.append(entry)

    def finish(self, *, has_failed: bool) -> None:
        """Complete and close the file. If the run has changed nothing, there is a file only if it has failed."""
        assert self.lock is not None
        with self.lock, suppress(Exception):
            if has_failed:
                self._keep(f"{self._kind}-unchanged")
            if self._omitted_count:
                self._write(f"... {self._omitted_count} entries were omitted to limit the size of this log\n")
            self._write(redact_text("".join(self._tail), self._secrets()))
        self._close_file()

    def _format_entry(self, record: logging.LogRecord) -> str:
        """Return the record with its time and without secrets. Lines that the user was shown start with `|`."""
        time, _, text = activity.FORMATTER.format(record).partition(" ")
        text = make_printable(redact_text(_STYLE_CODES.sub("", text), self._secrets()))
        if len(text) > MAX_ENTRY_CHARS:
            text = f"{text[:MAX_ENTRY_CHARS]}..."
        marker = "| " if record.name == activity.transcript.name else ""
        text = text.replace("\n", f"\n{'':<{len(time)}} {marker}")
        return f"{time} {marker}{text}\n"

    def _add_to_tail(self, entry: str, size: int) -> None:
        self._tail.append(entry)
        self._tail_bytes += size
        while self._tail_bytes > MAX_TAIL_BYTES:
            self._tail_bytes -= len(self._tail.popleft().encode())
            self._omitted_count += 1

    def _keep(self, kind: str) -> None:
        """Create the file and write the entries so far, unless that has been done."""
        if self._is_kept:
            return
        self._is_kept = True
        format_time = activity.FORMATTER.formatTime
        with suppress(OSError):
            self.path, self._file = log_files.create(
                self._directory, format_time(self._started, "%Y-%m-%dT%H-%M-%S"), kind
            )

        header = make_printable(redact_text(self._header(), self._secrets()))
        self._write(f"{header}\nStarted: {format_time(self._started, '%Y-%m-%d %H:%M:%S %z')}\n\n")
        # Redact again, because more secrets may have become known since the entries were collected.
        self._write(redact_text("".join(self._pending), self._secrets()))
        self._pending.clear()

    def _write(self, text: str) -> None:
        if self._file is None:
            return
        try:
            self._file.write(text.encode())
        except OSError:
            self.path = None
            self._close_file()

    def _close_file(self) -> None:
        if self._file is not None:
            with suppress(OSError):
                self._file.close()
        self._file = None
