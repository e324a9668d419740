"""Remembers which Proxmox hosts have been given the silence alarm of this machine's schedule."""

from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from homelab.errors import Failed
from homelab.state.files import UNREADABLE, read_json, write_json

FILE = "watchers.json"


class Watchers(NamedTuple):
    """The result of the last postponement."""

    current: str = ""
    """The host that has accepted the timer, or "" if none has. Before the first run, it is the one to be asked."""
    delay_s: int = 0
    holders: frozenset[str] = frozenset()
    """The hosts that may have a timer, including the current one."""


def read(state_dir: Path) -> Watchers:
    """Return the record, or an empty one if it is missing or damaged."""
    try:
        fields = read_json(state_dir / FILE)
        return Watchers(str(fields["current"]), int(fields["delay_s"]), frozenset(map(str, fields["holders"])))
    except UNREADABLE:
        return Watchers()


def write(state_dir: Path, watchers: Watchers) -> None:
    """Store the record if it has changed. A failure is ignored, because the run reports a full disk itself."""
    if watchers == read(state_dir):
        return
    fields = {"current": watchers.current, "delay_s": watchers.delay_s, "holders": sorted(watchers.holders)}
    with suppress(Failed):
        write_json(state_dir / FILE, fields)
