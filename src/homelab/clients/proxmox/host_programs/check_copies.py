"""The weekly check of the repository, and the repair of what it finds."""

import re
import time
from collections.abc import Callable

from homelab.clients.proxmox.host_programs.restic import DAMAGE, Restic, ResticFailed
from homelab.clients.proxmox.host_programs.upload_notes import UploadNotes

CHECKED_PARTS = 50
HAS_ERRORS = "repository contains errors"
FAILED_DOWNLOAD = re.compile(r".*(?:download error|unexpected HTTP response|Access Denied|cap exceeded|dial tcp).*")
"""Matches `download error: … 403 Forbidden`. restic calls a pack broken also if its download was only cut off."""
BROKEN_PACKS = re.compile(r"^restic repair packs((?: [0-9a-f]{64})+)$", re.MULTILINE)
INCOMPLETE_TREE = re.compile(r"error for tree ([0-9a-f]{8})")


def check_and_repair(restic: Restic, notes: UploadNotes, send_again: Callable[[], object]) -> None:
    """Read the next part of the data. Take broken packs out, and then let the newest files be sent again.

    Raises ResticFailed. The same part is then read next time.
    """
    part = notes.fields["checked_part"] % CHECKED_PARTS + 1
    if errors := list_errors(restic, "--read-data-subset", f"{part}/{CHECKED_PARTS}"):
        notes.note(damaged_at=time.time(), is_unrepaired=True)
        if packs := BROKEN_PACKS.search(errors):
            restic.run("repair", "packs", *packs[1].split())
        restic.run("repair", "index")  # it still has the packs that the server has lost
        _note_incomplete(restic, notes)
        send_again()
        _note_incomplete(restic, notes)  # that has also completed the older copies that lacked the same data
    else:
        notes.note(damaged=[])
    notes.note(checked_part=part, is_unrepaired=False)


def list_errors(restic: Restic, *options: str) -> str:
    """Return what restic's check says about damage, or "". Raises ResticFailed if it could not tell."""
    try:
        restic.run("check", *options)
    except ResticFailed as failure:
        lines = (line for line in FAILED_DOWNLOAD.findall(failure.messages) if "retrying after" not in line)
        if refusal := next((line for line in lines if not DAMAGE.search(line)), ""):
            raise ResticFailed(f"the server has refused a download: {refusal.rpartition(': ')[2]}") from None
        if HAS_ERRORS not in failure.messages:
            raise
        return failure.messages
    return ""


def _note_incomplete(restic: Restic, notes: UploadNotes) -> None:
    errors = list_errors(restic)
    trees = tuple(INCOMPLETE_TREE.findall(errors))
    if errors and not trees:
        raise ResticFailed("`restic check` still finds errors")
    notes.note(damaged=[copy["id"] for copy in notes.fields["copies"] if copy["tree"].startswith(trees)])
