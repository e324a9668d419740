"""Prints what the repository has."""

from homelab.model.offsite import VOLUME_PREFIX, Contents, Copy
from homelab.model.sizes import format_bytes
from homelab.report import Report
from homelab.report.text import align_columns
from homelab.runtime.durations import format_rough_duration
from homelab.volume_backups.offsite import copies

HEADER = ("AGE", "SIZE", "VM", "ARCHIVE")


def show(report: Report, contents: Contents, now: float) -> None:
    """Print every archive, oldest first, and the age of the newest backup of the cluster's state."""
    rows = [_to_row(archive, now) for archive in copies.select_archives(contents.copies)]
    if rows:
        report.say_verbatim("\n".join(align_columns([HEADER, *dict.fromkeys(rows)])))
    else:
        report.say("The repository has no backup of a VM.")

    states = copies.select_states(contents.copies)
    if newest := copies.find_newest(states, now):
        report.say(f"Its newest backup of the cluster's state is {format_rough_duration(now - newest.saved_at)} old.")
    else:
        report.say("It has no backup of the cluster's state yet.")
    if damaged := [copy.name for copy in states if copy.is_damaged]:
        report.say(f"These backups of the state are damaged: {', '.join(damaged)}.")


def _to_row(archive: Copy, now: float) -> tuple[str, ...]:
    age = format_rough_duration(now - archive.saved_at) if archive.saved_at <= now else "future"
    title = VOLUME_PREFIX + archive.name + (" (damaged)" if archive.is_damaged else "")
    return age, format_bytes(archive.size_bytes), copies.read_vm_config(archive).name, title
