"""Log records that describe what a run is doing. They feed both --verbose and the run's log file."""

import itertools
import logging
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from homelab.errors import HomelabError
from homelab.runtime import lazy_imports

PACKAGE_LOGGER = "homelab"
transcript = logging.getLogger("homelab.transcript")
"""Receives what was printed, or would have been without --quiet or --cron. Its records are never printed again."""
steps = logging.getLogger("homelab.transcript.steps")
"""Receives each step of the work. The screen shows a step only while it runs, unless --verbose is given."""
changes = logging.getLogger("homelab.transcript.changes")
"""Receives a record when a run changes something, which makes its log worth keeping."""
failed_requests = logging.getLogger("homelab.requests.failed")
"""Receives the result of each request that has ended with an exception."""
FORMATTER = logging.Formatter("%(asctime)s.%(msecs)03d %(message)s", "%H:%M:%S")

_requests = logging.getLogger("homelab.requests")
_request_numbers = itertools.count(1)


def mark_change(log_suffix: str = "") -> None:
    """Note that the run is changing something, so that its log is written to disk from now on.

    The `log_suffix` of the first call becomes part of the name of the log file.
    """
    lazy_imports.load_rest()
    changes.info("change", extra={"log_suffix": log_suffix})


@dataclass(slots=True)
class LoggedRequest:
    """A request in progress. The caller sets `result` to a status or an exit code, never to the response."""

    result: str = "done"


@contextmanager
def log_request(where: str, what: str) -> Iterator[LoggedRequest]:
    """Log a request before the block, and its result and duration afterwards.

    Both lines have the same number, because requests run in parallel.
    """
    number = next(_request_numbers)
    request = LoggedRequest()
    started_at = time.monotonic()
    _requests.debug("[%d] %s: %s", number, where, what)
    results = _requests
    try:
        yield request
    except BaseException as error:
        results = failed_requests
        # The messages of other libraries' exceptions may contain credentials.
        request.result = f"failed: {error if isinstance(error, HomelabError) else type(error).__name__}"
        raise
    finally:
        results.debug("[%d] %s (%.3fs)", number, request.result, time.monotonic() - started_at)


@contextmanager
def handle_records(handler: logging.Handler) -> Iterator[None]:
    """Pass all of homelab's log records, and the warnings of libraries, to the handler inside the block."""
    package_logger = logging.getLogger(PACKAGE_LOGGER)
    previous_level = package_logger.level
    package_logger.setLevel(logging.DEBUG)
    logging.getLogger().addHandler(handler)
    try:
        yield
    finally:
        logging.getLogger().removeHandler(handler)
        package_logger.setLevel(previous_level)
