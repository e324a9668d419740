"""Loads the recorded cases from the directory that PVELAB_RECORDINGS names."""

from __future__ import annotations

import json
import os
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

DEFAULT_FOLDER = Path(__file__).parents[1] / "data" / "recordings"
NOT_YET = Path(__file__).parents[1] / "lab" / "not_yet.txt"
BASE_UPID_TOKEN = "<UPID:"
OF_K3S = "k3s.jsonl"
"""The one file whose cases are not of Proxmox VE, and have another format."""


@dataclass(frozen=True, slots=True)
class Case:
    """One recorded request and its response."""

    id: str
    via: str
    caller: str
    given: list[dict[str, Any]]
    request: Mapping[str, Any]
    response: Mapping[str, Any]
    task: Mapping[str, Any] | None
    after: Mapping[str, Any]
    is_shortened: bool


def all_cases() -> list[Case]:
    """Every case of every file, in order."""
    return [_case(record) for record in records(Path(os.environ.get("PVELAB_RECORDINGS", DEFAULT_FOLDER)))]


def records(folder: Path = DEFAULT_FOLDER) -> Iterator[dict[str, Any]]:
    """Return the raw records of the Proxmox VE cases."""
    for file in sorted(folder.glob("*.jsonl")):
        if file.name != OF_K3S:
            yield from map(json.loads, file.read_text().splitlines())


def not_yet() -> dict[str, str]:
    """Return the cases that the emulator does not reproduce yet, each with the reason."""
    lines = [line for line in NOT_YET.read_text().splitlines() if line.strip() and not line.startswith("#")]
    return dict(line.split(maxsplit=1) for line in lines)


def _case(record: Mapping[str, Any]) -> Case:
    return Case(
        id=record["id"],
        via=record["via"],
        caller=record["as"],
        given=record["given"],
        request=record["request"],
        response=record["response"],
        task=record.get("task"),
        after=record.get("after", {}),
        is_shortened="shortened" in record.get("note", ""),
    )
