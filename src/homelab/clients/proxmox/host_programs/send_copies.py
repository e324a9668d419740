"""Carries out the schedule's order: uploads what is missing, forgets what has expired, and checks and prunes weekly."""

import json
import re
import time
from collections.abc import Sequence
from contextlib import suppress

from homelab.clients.proxmox.host_programs.check_copies import check_and_repair
from homelab.clients.proxmox.host_programs.restic import (
    CLAIM,
    Fields,
    Restic,
    ResticFailed,
    name_writer,
    require_restic,
)
from homelab.clients.proxmox.host_programs.upload_notes import UploadNotes

CHECK_EVERY_S = 7 * 24 * 3600
PROGRESS_PACKS = 10
"""An unfinished upload has made progress if the repository has gained more packs, of 16 MiB each."""
IS_FULL = re.compile(r"(?i)insufficient storage|no space left|quota|storage cap exceeded|storage.*full")
"""Matches `unexpected HTTP response (507): 507 Insufficient Storage`, and the words of S3 servers for that."""


class Sender:
    """One attempt. `filter_command` takes a command that prints a VMA stream, and prints the steady stream."""

    def __init__(self, restic: Restic, order: Fields, filter_command: Sequence[str]) -> None:
        self._restic = restic
        self._order = order
        self._filter_command = filter_command
        self._writer = name_writer(order["cluster"])
        self._notes = UploadNotes(restic.work_dir)
        self._failures: list[ResticFailed] = []
        """Those of single uploads, which do not hold up the others."""

    def run(self) -> None:
        """Do the work, and note how it has ended."""
        self._notes.note(ordered=[file["name"] for file in self._order["uploads"]])
        try:
            self._work()
        except ResticFailed as failure:
            self._failures.insert(0, failure)
            if failure.kind == "missing":  # the repository is deleted, so its last listing must not count
                self._notes.note(copies=[], stored_bytes=0)

        if self._failures:
            self._notes.note_failure(str(self._failures[0]), self._failures[0].kind)
        else:
            self._notes.note_success()

    def _work(self) -> None:
        require_restic(may_install=True)
        self._list_as_writer()
        self._restic.run("unlock")  # only the locks of dead processes
        if self._notes.fields["is_unfinished"]:
            self._resume()

        self._upload_missing()
        may_delete = self._forget_expired()  # after a failure too, so that a full repository recovers
        if not 0 <= time.time() - self._notes.fields["checked_at"] < CHECK_EVERY_S:
            self._check_and_prune(may_delete=may_delete)

        with suppress(ResticFailed):  # it fails beside a damaged copy
            statistics = json.loads(self._restic.run("--no-lock", "stats", "--mode", "raw-data", "--json"))
            self._notes.note(stored_bytes=statistics["total_size"])

    def _list_as_writer(self) -> None:
        """Note the copies. Raises ResticFailed unless the newest claim is this installation's."""
        copies = self._restic.list_copies()
        self._notes.note_listing(copies)
        writers = [copy["writer"] for copy in copies if copy["name"] == CLAIM]
        if not writers or writers[-1] != self._writer:
            raise ResticFailed("the repository no longer belongs to this installation and cluster", "taken")

    def _resume(self) -> None:
        """Index what the last upload has sent, which restic does only every ten minutes. Progress ends a failure."""
        with suppress(ResticFailed):  # an append-only server refuses this
            self._restic.run("repair", "index")
        pack_count = len(self._restic.run("--no-lock", "list", "packs").split())
        if pack_count > self._notes.fields["pack_count"] + PROGRESS_PACKS:
            self._notes.note_success()
        self._notes.note(pack_count=pack_count)

    def _upload_missing(self) -> None:
        whole = [copy for copy in self._notes.fields["copies"] if copy["id"] not in self._notes.fields["damaged"]]
        sent = {(copy["name"], copy["saved_at"]) for copy in whole}
        for file in self._order["uploads"]:
            if (file["name"], file["saved_at"]) in sent:
                continue
            self._notes.note(is_unfinished=True)
            command = [*self._filter_command, *file["command"]] if file["is_archive"] else file["command"]
            try:
                self._restic.upload(self._writer, file, command)
            except ResticFailed as failure:
                self._failures.append(failure)
            self._list_as_writer()  # an upload may take days
        self._notes.note(is_unfinished=bool(self._failures))

    def _forget_expired(self) -> bool:
        """Return False if the server has kept a snapshot, as an append-only one does."""
        if expired := self._list_expired():
            with suppress(ResticFailed):  # its exit code does not tell whether they are gone
                self._restic.run("forget", *expired)
            self._list_as_writer()
        return not self._list_expired()

    def _list_expired(self) -> list[str]:
        return [copy["id"] for copy in self._notes.fields["copies"] if copy["id"] in self._order["expired"]]

    def _check_and_prune(self, *, may_delete: bool) -> None:
        """Downloads cost money, so this waits for a week after a failure too, which is noted apart from the others."""
        self._notes.note(checked_at=time.time())
        is_full = any(IS_FULL.search(failure.messages) for failure in self._failures)
        try:
            check_and_repair(self._restic, self._notes, self._upload_missing)
            # Pruning would discard what an unfinished upload has sent, and restic refuses it beside a damaged copy.
            if may_delete and (is_full or not self._failures) and not self._notes.fields["damaged"]:
                self._restic.run("prune", "--max-unused", "10%", *(["--max-repack-size", "0"] if is_full else []))
        except ResticFailed as failure:
            self._notes.note(check_error=str(failure))
        else:
            self._notes.note(check_error="")
