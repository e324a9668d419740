"""Conditional and range requests for GET and HEAD (RFC 9110, sections 13 and 14)."""

from __future__ import annotations

import email.utils
import re
from collections.abc import Mapping
from dataclasses import dataclass

_ONE_RANGE = re.compile(r"bytes=(?:(?P<first>[0-9]+)-(?P<last>[0-9]*)|-(?P<tail>[0-9]+))")


@dataclass(frozen=True, slots=True)
class Version:
    """Identifies a version of a file by its size and modification time in Unix seconds."""

    size_bytes: int
    modified_at: float

    @property
    def etag(self) -> str:
        """A strong ETag in Apache's format: the size, and the modification time in microseconds."""
        return f'"{self.size_bytes:x}-{int(self.modified_at * 1_000_000):x}"'

    @property
    def headers(self) -> dict[str, str]:
        """The headers of every response for this version."""
        modified = email.utils.formatdate(self.modified_at, usegmt=True)
        return {"ETag": self.etag, "Last-Modified": modified, "Accept-Ranges": "bytes"}


@dataclass(frozen=True, slots=True)
class Part:
    """An answer: its status, and the bytes from `first` up to but not including `end`."""

    status: int
    first: int
    end: int
    headers: Mapping[str, str]


def part_of(version: Version, asked: Mapping[str, str]) -> Part:
    """The answer to a request with these headers; several ranges at once are answered with the whole file."""
    headers, size = version.headers, version.size_bytes
    if _is_known_already(version, asked):
        return Part(304, 0, 0, headers)
    wanted = _ONE_RANGE.fullmatch(asked.get("Range", ""))
    if wanted is None or not _still_holds(version, asked.get("If-Range")):
        return Part(200, 0, size, headers)
    if wanted["tail"]:
        first, end = max(0, size - int(wanted["tail"])), size
    else:
        first, end = int(wanted["first"]), min(size, int(wanted["last"] or size) + 1)
    if first >= end:
        is_nonsense = wanted["last"] and int(wanted["last"]) < first
        refused = {**headers, "Content-Range": f"bytes */{size}"}
        return Part(200, 0, size, headers) if is_nonsense else Part(416, 0, 0, refused)
    return Part(206, first, end, {**headers, "Content-Range": f"bytes {first}-{end - 1}/{size}"})


def _is_known_already(version: Version, asked: Mapping[str, str]) -> bool:
    """Check If-None-Match, ignoring W/. It takes precedence over If-Modified-Since."""
    tags = asked.get("If-None-Match")
    if tags is not None:
        return tags.strip() == "*" or version.etag in re.findall(r'"[^"]*"', tags)
    return "Range" not in asked and _seconds(asked.get("If-Modified-Since")) >= int(version.modified_at)


def _still_holds(version: Version, validator: str | None) -> bool:
    """Check If-Range, which must be a strong ETag or the file's exact date."""
    if validator is None or validator == version.etag:
        return True
    return _seconds(validator) == int(version.modified_at)


def _seconds(date: str | None) -> float:
    """Convert an HTTP date to Unix seconds. An invalid date counts as earlier than any other."""
    try:
        return email.utils.parsedate_to_datetime(date or "").timestamp()
    except ValueError:
        return float("-inf")
