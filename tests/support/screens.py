"""Records what the owner sees on one day, and compares it with a text file."""

import re
from textwrap import fill

from syrupy.extensions.single_file import SingleFileSnapshotExtension, WriteMode

from pvelab.network.addresses import FIRST_PREFIX
from support.terminal import read_screen

VARYING = re.compile(
    r"\d{4}-\d\d-\d\d(?:T[\d-]{8})?"  # a date, or the time in a file's name
    r"|<?\b\d+[dhms](?:\s+\d+[hms])?\b"  # a duration
    r"|\bfe80:[\da-f:]+"  # an address that comes from a random MAC
)


class ScreenFile(SingleFileSnapshotExtension):
    """Keeps real times and dates, which the comparison ignores. An update leaves a matching file as it is."""

    file_extension = "txt"
    _write_mode = WriteMode.TEXT

    def matches(self, *, serialized_data, snapshot_data):
        seen, kept = serialized_data.split("\n\n"), snapshot_data.split("\n\n")
        return len(seen) == len(kept) and all(map(_is_same_paragraph, seen, kept))


def _is_same_paragraph(seen, kept):
    """Compare every character, or only the words if a value of another width may have moved them."""
    if list(map(len, VARYING.findall(seen))) == list(map(len, VARYING.findall(kept))):
        return VARYING.sub("#", seen) == VARYING.sub("#", kept)
    return VARYING.sub("#", seen).split() == VARYING.sub("#", kept).split()


def read_day(home):
    """Return the alerts so far, and then the screens of `status` and of a run in which nothing is typed."""
    parts = [_format_alert(message) for message in home.taken()] or ["(no alerts)"]
    for words in (["status"], []):
        rows = read_screen(home.account, home.clock, *words)
        parts.append("\n".join((" ".join(("$ homelab", *words)), *map(str.rstrip, rows))))
    return "\n\n".join(parts).replace(home.lab.network.prefix, FIRST_PREFIX) + "\n"


def _format_alert(message):
    _machine, _, title = message.title.partition("] ")
    lines = (f"ALERT ({message.priority}) {title}", *message.text.splitlines())
    return "\n".join(fill(line, 80, subsequent_indent="  ", break_on_hyphens=False) for line in lines)
