"""Measures for how long requests to an app fail. The scenarios run it in the lab's network, which has no route out."""

from __future__ import annotations

import http.client
import socket
import struct
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from dataclasses import dataclass

INTERVAL_S = 0.5
TIMEOUT_S = 2
_MAX_DURATION_S = 3600
_OUTAGE_GAP_S = 10
"""Failures that are further apart belong to separate outages."""


@dataclass(frozen=True)
class Outage:
    start_s: float
    end_s: float
    failed_s: float
    """Each failed request counts as one interval, so this is half of the duration if every other request fails."""


def find_outages(answers: Sequence[bool]) -> list[Outage]:
    """`answers` has the result of one request for each interval."""
    groups: list[list[float]] = []
    for time_s in (index * INTERVAL_S for index, answered in enumerate(answers) if not answered):
        if not groups or time_s - groups[-1][-1] > _OUTAGE_GAP_S:
            groups.append([])
        groups[-1].append(time_s)
    return [Outage(times[0], times[-1] + INTERVAL_S, len(times) * INTERVAL_S) for times in groups]


def count_failed_s(answers: Sequence[bool]) -> float:
    return answers.count(False) * INTERVAL_S


def has_worked_for(answers: Sequence[bool], duration_s: float) -> bool:
    count = round(duration_s / INTERVAL_S)
    return len(answers) >= count and all(answers[-count:])


def describe(answers: Sequence[bool]) -> str:
    outages = find_outages(answers)
    total = f"{count_failed_s(answers):g} s of failed requests in {len(answers) * INTERVAL_S:g} s"
    return "; ".join([total, *(f"{one.failed_s:g} s between {one.start_s:g} and {one.end_s:g} s" for one in outages)])


@contextmanager
def polling(request: Callable[[], bool]) -> Iterator[list[bool]]:
    """Start a request in every interval, even while earlier ones hang. Yield the growing list of their results."""
    answers: list[bool] = []
    is_over = threading.Event()

    def poll() -> None:
        start = time.monotonic()
        with ThreadPoolExecutor(max_workers=16) as senders, ThreadPoolExecutor(max_workers=1) as in_order:
            records = []
            for count in range(1, round(_MAX_DURATION_S / INTERVAL_S)):
                records.append(in_order.submit(lambda sent: answers.append(sent.result()), senders.submit(request)))
                if is_over.wait(start + count * INTERVAL_S - time.monotonic()):
                    break
        for record in records:
            record.result()  # an unexpected error must not pass for a shorter outage

    with ThreadPoolExecutor(max_workers=1) as background:
        poller = background.submit(poll)
        try:
            yield answers
        finally:
            is_over.set()
        poller.result()


def serves_page(address: str, site: str) -> bool:
    """Request a site's front page over a new connection."""
    try:
        with closing(http.client.HTTPConnection(address, timeout=TIMEOUT_S)) as connection:
            connection.request("GET", "/", headers={"Host": site})
            return connection.getresponse().status == http.client.OK
    except (OSError, http.client.HTTPException):
        return False


def resolves(address: str, port: int, name: str) -> bool:
    """Ask a DNS server for an A record, from a new port and without the retries of a resolver."""
    header = struct.Struct("!6H")  # the ID, the flags, and the numbers of questions, answers and other records
    labels = b"".join(bytes([len(label)]) + label for label in f"{name}.".encode().split(b"."))
    try:
        with socket.socket(type=socket.SOCK_DGRAM) as connection:
            connection.settimeout(TIMEOUT_S)
            connection.connect((address, port))
            connection.send(header.pack(1, 0, 1, 0, 0, 0) + labels + struct.pack("!2H", 1, 1))
            _, _, _, answer_count, _, _ = header.unpack_from(connection.recv(512))
    except OSError:
        return False
    return answer_count > 0
