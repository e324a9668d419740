"""state.json, in which the uploads note what they learn. It is all that `status` and the schedule read."""

import json
import time
from contextlib import suppress
from pathlib import Path

from homelab.clients.proxmox.host_programs.restic import Fields, identify_installation

FIRST_FIELDS: Fields = {
    "copies": [],
    "damaged": [],  # the IDs of the copies that lack data
    "failing_since": 0,
    "is_unfinished": False,
    "pack_count": 0,  # when the last unfinished upload was resumed
    "checked_at": 0,
    "checked_part": 0,
}


class UploadNotes:
    """The file is replaced with each change."""

    def __init__(self, work_dir: Path) -> None:
        self._path = work_dir / "state.json"
        self.fields = dict(FIRST_FIELDS)
        with suppress(FileNotFoundError, ValueError):  # a power cut may have left it empty
            self.fields |= json.loads(self._path.read_text())

    def note(self, **fields: object) -> None:
        self.fields |= fields
        replace_file(self._path, json.dumps(self.fields))

    def note_listing(self, copies: list[Fields]) -> None:
        damaged = [copy["id"] for copy in copies if copy["id"] in self.fields["damaged"]]
        self.note(copies=copies, damaged=damaged, listed_at=time.time(), installation=identify_installation())

    def note_success(self) -> None:
        self.note(error="", kind="", failing_since=0)

    def note_failure(self, why: str, kind: str) -> None:
        now = time.time()
        self.note(error=why, kind=kind, failed_at=now, failing_since=self.fields["failing_since"] or now)


def replace_file(path: Path, text: str) -> None:
    path.parent.mkdir(exist_ok=True)
    new = path.with_suffix(".new")
    new.write_text(text)
    new.replace(path)
