"""The transient units that upload to the off-site repository, and that restore a VM from it."""

from __future__ import annotations

import re
from dataclasses import dataclass, field
from pathlib import Path

from pvelab.network.machines import Command, Process
from pvelab.proxmox.commands import offsite
from pvelab.proxmox.commands.offsite import Failure
from pvelab.proxmox.repositories import Fields, Repository
from pvelab.proxmox.rules import backups
from pvelab.proxmox.rules.backups import Archive
from pvelab.proxmox.state import Node, World
from pvelab.shell import command_line
from pvelab.shell.contents import Content, Memory

STEP_S = 1800
"""A stopped upload loses at most this much."""
UPLINK_BYTES_PER_S = 2_500_000
PROGRESS_BYTES = 160 << 20
CHECK_EVERY_S, CHECKED_PARTS = 7 * 86_400, 50
RESTORE_LINE = re.compile(r"trap 'exit 143' TERM; (python3 -I .* \| qmrestore - .*)")


async def systemd_run(world: World, node: Node, others: Command, process: Process) -> int:
    """Start one of these two units, with exactly homelab's options, or else whatever `others` runs."""
    match process.argv[1:]:
        case [unit, "--collect", "--quiet", "--nice=19", "python3", "-I", path, "send", name]:
            if unit == f"--unit={name}" and offsite.PROGRAM.fullmatch(path):
                return _start_upload(world, node, name, process)
        case [_, "--collect", "--quiet", "--wait", log_option, "bash", "-o", "pipefail", "-c", line]:
            log_path = log_option.removeprefix("--property=StandardError=truncate:")
            if (pipe := RESTORE_LINE.fullmatch(line)) and log_path.startswith("/run/"):
                ended = await command_line.run_argv(node, "root", ["bash", "-o", "pipefail", "-c", pipe[1]])
                node.files.provide(log_path, ended.err)
                return ended.exit_code
    return await others(process)


def _start_upload(world: World, node: Node, name: str, process: Process) -> int:
    if f"{name}.service" in node.units:
        process.print_error(f"Failed to start transient service unit: Unit {name}.service was already loaded.")
        return 1
    order = offsite.load(node, f"/var/lib/{name}/order.json")
    unit = UploadUnit(world, node, name, order, now=world.clock.now())
    offsite.note(node, name, ordered=[file["name"] for file in order["uploads"]])
    node.units[f"{name}.service"] = unit
    world.clock.after(1, unit.catch_up)
    return 0


@dataclass(slots=True, eq=False)
class UploadUnit:
    """A model of send_copies.py. The schedule's home is outside the emulator, so `cat` reads a file of this machine."""

    world: World
    node: Node
    name: str
    order: Fields
    now: float
    """How far the work has come. The clock may have jumped ahead."""
    open_volid: str = ""
    tried: set[str] = field(default_factory=set)
    failures: list[Failure] = field(default_factory=list)
    file: Fields | None = None
    content: Content | None = None
    """The file that is being uploaded, and what it has."""
    left_bytes: int = 0

    def stop(self) -> None:
        """See Unit."""
        del self.node.units[f"{self.name}.service"]

    async def catch_up(self) -> None:
        """Take every step that is due."""
        while self.node.units.get(f"{self.name}.service") is self:
            if self.now > self.world.clock.now():
                self.world.clock.after(self.now - self.world.clock.now(), self.catch_up)
                return
            try:
                await self._step(offsite.open_provided(self.world, self.node, self.name))
            except Failure as failure:
                since = self._state.get("failing_since") or self.now
                if failure.kind == "missing":
                    offsite.note(self.node, self.name, copies=[], stored_bytes=0)
                self._exit(error=str(failure), kind=failure.kind, failed_at=self.now, failing_since=since)

    @property
    def _state(self) -> Fields:
        return offsite.load(self.node, f"/var/lib/{self.name}/state.json")

    async def _step(self, repository: Repository) -> None:
        if self.file and self.content:
            self._continue_upload(repository, self.file, self.content)
            return

        writer = offsite.name_writer(self.node, self.order["cluster"])
        offsite.note_listing(self.node, self.name, repository, self.now)
        if [copy["writer"] for copy in repository.copies if copy["name"] == offsite.CLAIM][-1:] != [writer]:
            raise Failure("the repository no longer belongs to this installation and cluster", "taken")

        damaged = repository.broken.intersection(self._state.get("damaged", ()))
        sent = {(copy["name"], copy["saved_at"]) for copy in repository.copies if copy["id"] not in damaged}
        for file in self.order["uploads"]:
            if (file["name"], file["saved_at"]) not in sent and file["name"] not in self.tried:
                await self._begin_upload(repository, file)
                return
        self._tidy_up(repository, damaged)

    async def _begin_upload(self, repository: Repository, file: Fields) -> None:
        self.tried.add(file["name"])
        try:
            if repository.is_full:
                raise Failure("unexpected HTTP response (403): 403 storage cap exceeded")
            self.file, self.content = file, await self._read(file)
        except Failure as failure:
            self.failures.append(failure)
            return
        known_bytes = min(repository.sent_bytes.get(_name_vm(file), 0), self.content.size_bytes)
        self.left_bytes = self.content.size_bytes - known_bytes + known_bytes // 100 if file["is_archive"] else 0

    def _continue_upload(self, repository: Repository, file: Fields, content: Content) -> None:
        if not self.left_bytes:
            repository.add(offsite.name_writer(self.node, self.order["cluster"]), file, content)
            self.file = self.content = None
            return

        mbit = offsite.load(self.node, f"/etc/pve/priv/{self.name}/settings.json")["mbit"]
        bytes_per_s = min(UPLINK_BYTES_PER_S, mbit * 125_000 or UPLINK_BYTES_PER_S)
        step_bytes = min(self.left_bytes, STEP_S * bytes_per_s)
        self.left_bytes -= step_bytes
        self.now += step_bytes / bytes_per_s
        if step_bytes > PROGRESS_BYTES:
            offsite.note(self.node, self.name, error="", kind="", failing_since=0)
        vm = _name_vm(file)
        repository.sent_bytes[vm] = min(repository.sent_bytes.get(vm, 0) + step_bytes, content.size_bytes)

    def _tidy_up(self, repository: Repository, damaged: set[str]) -> None:
        if not repository.is_append_only:
            repository.copies = [copy for copy in repository.copies if copy["id"] not in self.order["expired"]]
            repository.broken &= {copy["id"] for copy in repository.copies}
        offsite.note_listing(self.node, self.name, repository, self.now)
        offsite.note(self.node, self.name, damaged=sorted(damaged & repository.broken))

        if not 0 <= self.now - self._state.get("checked_at", 0) < CHECK_EVERY_S:
            part = self._state.get("checked_part", 0) % CHECKED_PARTS + 1
            offsite.note(self.node, self.name, checked_at=self.now)
            is_found = repository.broken and (repository.is_repaired or part == repository.broken_part)
            if is_found and repository.is_append_only:
                why = "unexpected HTTP response (403): 403 Forbidden"
                offsite.note(self.node, self.name, damaged_at=self.now, is_unrepaired=True, check_error=why)
            else:
                offsite.note(self.node, self.name, checked_part=part, is_unrepaired=False, check_error="")
            if is_found and not repository.is_append_only:
                repository.is_repaired = True
                offsite.note(self.node, self.name, damaged_at=self.now, damaged=sorted(repository.broken))
                self.tried.clear()
                return
        if self.failures:
            raise self.failures[0]
        self._exit(error="", kind="", failing_since=0, stored_bytes=sum(repository.sent_bytes.values()))

    async def _read(self, file: Fields) -> Content:
        """Raises Failure."""
        if not file["command"]:
            return Memory(file["content"].encode())
        if not file["is_archive"]:
            try:
                return Memory(Path(file["command"][-1]).read_bytes())
            except OSError as error:
                raise Failure(f"cat: {error.filename}: {error.strerror}") from None

        ended = await command_line.run_argv(self.node, "root", file["command"])
        archive = backups.from_stream(ended.out)
        if ended.exit_code or not isinstance(archive, Archive) or archive.compression:
            raise Failure(ended.err.decode().strip() or "its header is damaged")
        return archive

    def _exit(self, **fields: object) -> None:
        offsite.note(self.node, self.name, **fields)
        self.stop()


def _name_vm(file: Fields) -> str:
    """Return the end of an archive's name, which tells its VM."""
    return str(file["name"]).rpartition("-")[2]
