"""The service manager of a guest: units from files on its disk, their states, restarts and results."""

from __future__ import annotations

import posixpath
import re
import shlex
import uuid
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from errno import ENOSPC, EROFS
from typing import TYPE_CHECKING, Protocol

from pvelab.guest.mounts import Line, MountFailed, SourceMissing, note_failure, reach, read_fstab
from pvelab.shell.command_line import run_argv

if TYPE_CHECKING:
    from pvelab.guest.machine import GuestMachine

ADMIN_FOLDER = "/etc/systemd/system"
VENDOR_FOLDER = "/usr/lib/systemd/system"
WANTS_FOLDER = f"{ADMIN_FOLDER}/multi-user.target.wants"
_FIRST_PID = 612
_EXEC_FAILED = 203
_STATUSES = {0: "SUCCESS", 1: "FAILURE", 2: "INVALIDARGUMENT", _EXEC_FAILED: "EXEC"}
"""The names that systemd has for exit codes."""
_SECTIONS = {"WantedBy": "Install"} | dict.fromkeys(("BindsTo", "Description", "RequiresMountsFor", "Wants"), "Unit")
"""The sections of options outside [Service]. systemd ignores an option in the wrong section."""
_LOOK_FOR_DEVICE_S = 1.0
ENDING_S = 0.5
"""How long a program takes to stop. Source: the recording k3s.restarts.stopping."""
_SERVER_ENDING_S = 3.0
"""The same for a k3s server, which closes its datastore."""
_PODS_ENDING_S = 90.0
"""How long a shutdown waits for containerd's shims, which ignore the request to stop."""


class NoSuchUnit(Exception):
    """There is no file for a unit of that name."""


class Program(Protocol):
    """What a service runs."""

    def start(self) -> None:
        """Start the program, which reports its readiness and its exit to its `Run`."""

    def stop(self) -> None:
        """Stop at once, on request or because of a power cut."""

    def pause(self) -> None:
        """Pause with the machine."""

    def resume(self) -> None:
        """Resume with the machine."""


@dataclass(frozen=True, slots=True)
class Idle:
    """A program that is ready at once and has no visible effect, such as sshd or cron."""

    run: Run

    def start(self) -> None:
        self.run.ready()

    def stop(self) -> None: ...

    def pause(self) -> None: ...

    def resume(self) -> None: ...


@dataclass(slots=True, eq=False)
class Unit:
    """A service and its state, in systemd's own words."""

    name: str
    path: str
    active: str = "inactive"
    sub: str = "dead"
    result: str = "success"
    restarts: int = 0
    """The number of automatic restarts since the last manual start."""
    is_counted_anew: bool = False
    """Does its next start set `restarts` to 0? Not after a stop between two attempts, in systemd up to 255."""
    exit_status: int = 0
    main_pid: int = 0
    invocation: str = ""
    """Identifies its last start; empty if it has not been started since the boot, or lacked what it needs."""
    run: Run | None = None
    is_waiting: bool = False
    """Whether its start is waiting for a missing disk."""
    lacks_mount: bool = False
    """Did its last start fail because something could not be mounted?"""
    starts_next: bool = False
    """Is it to be started as soon as it has ended?"""
    fails_to_stop: bool = False
    """Does its program exit with 1 on SIGTERM?"""

    def is_now(self, active: str, sub: str) -> None:
        """Enter a state."""
        self.active, self.sub = active, sub


@dataclass(slots=True, eq=False, repr=False)
class Run:
    """One execution of a service. Anything that it reports after it has ended is ignored."""

    systemd: Systemd
    unit: Unit
    argv: list[str]
    env: Mapping[str, str]
    program: Program | None = None
    bound_to: str = ""
    """The unit with which it stops (BindsTo)."""

    @property
    def guest(self) -> GuestMachine:
        """The machine it runs on."""
        return self.systemd.guest

    @property
    def is_current(self) -> bool:
        """Whether this run is still active."""
        return self.unit.run is self

    def after(self, delay_s: float, callback: Callable[[], None]) -> None:
        """Call back in the machine's own time, unless the run has ended by then."""
        self.guest.after(delay_s, lambda: self.do(callback))

    def do(self, step: Callable[[], None]) -> None:
        """Run a step unless the run has ended. If the disk is full or read-only, log that and exit."""
        try:
            if self.is_current:
                step()
        except OSError as failed:
            if failed.errno not in (ENOSPC, EROFS):
                raise
            self.log(f"Error: write {failed.filename}: {str(failed.strerror).lower()}")
            self.exited(1)

    def log(self, text: str) -> None:
        """Write a line to the journal under the unit's name."""
        self.guest.journal.write(self.unit.name, f"{posixpath.basename(self.argv[0])}[{self.unit.main_pid}]", text)

    def ready(self) -> None:
        """The service is up (READY=1)."""
        if self.is_current and self.unit.active == "activating":
            self.unit.is_now("active", "running")
            self.systemd.note(self.unit, f"Started {self.systemd.title(self.unit)}.")
            self.systemd.start_wanted(self.unit)

    def exited(self, status: int) -> None:
        """Report that the main process has exited."""
        if self.is_current:
            self.systemd.main_process_exited(self.unit, status)


@dataclass(slots=True, eq=False, repr=False)
class Systemd:
    """All units of one boot of a machine."""

    guest: GuestMachine
    programs: Callable[[Run], Program | None]
    units: dict[str, Unit] = field(default_factory=dict)
    power_off: Callable[[], None] | None = None
    reboot: Callable[[], None] | None = None
    """Reboots the machine from inside, unnoticed by Proxmox. None if that is not supported."""
    fstab: list[Line] = field(default_factory=list)
    """As it was at the boot or when systemd was last reloaded."""
    is_shutting_down: bool = False
    _next_pid: int = _FIRST_PID

    def find(self, name: str) -> Unit:
        """The unit of that name. Raises NoSuchUnit."""
        path = self._path(name)
        if path:
            unit = self.units.setdefault(name, Unit(name, path))
            unit.path = path
        elif name not in self.units or self.units[name].active == "inactive":
            raise NoSuchUnit(name)
        return self.units[name]

    def title(self, unit: Unit) -> str:
        """The unit with its Description."""
        return f"{unit.name} - {self._options(unit).get('Description', [unit.name])[-1]}"

    def properties(self, unit: Unit) -> dict[str, str]:
        """Return the properties that `systemctl show` prints, in the same order."""
        return {
            "MainPID": str(unit.main_pid),
            "Result": unit.result,
            "NRestarts": str(unit.restarts),
            "ExecMainStatus": str(unit.exit_status),
            "Id": unit.name,
            "LoadState": "loaded",
            "ActiveState": unit.active,
            "SubState": unit.sub,
            "UnitFileState": self.file_state(unit),
            "InvocationID": unit.invocation,
        }

    def start(self, unit: Unit) -> None:
        """Begin starting an inactive unit. Its state shows the progress."""
        if unit.active == "deactivating":
            unit.starts_next = True
        elif unit.run is None and not unit.is_waiting:
            if unit.is_counted_anew:
                unit.restarts, unit.is_counted_anew = 0, False
            self._mount_and_launch(unit)

    def start_wanted(self, unit: Unit) -> None:
        """Start the units that a unit wants, as if they were all ordered after it."""
        for name in " ".join(self._options(unit).get("Wants", [])).split():
            if self._path(name):
                self.start(self.find(name))

    def stop(self, unit: Unit) -> None:
        """Begin to stop a unit, and cancel its restart; a program takes a moment to end."""
        unit.starts_next = unit.is_waiting = False
        if unit.active == "deactivating":
            return
        if unit.sub == "exited" and unit.run:
            unit.is_now("deactivating", "stop")
            self.guest.background(self._run_stop(unit.run))
            return
        unit.is_counted_anew = unit.is_counted_anew or unit.sub != "auto-restart"
        has_program = unit.run and unit.run.program and not isinstance(unit.run.program, Idle)
        is_server = unit.run is not None and unit.run.argv[1:2] == ["server"]
        self._end(unit)
        if has_program:
            unit.is_now("deactivating", "stop-sigterm")
            self.guest.after(_SERVER_ENDING_S if is_server else ENDING_S, lambda: self._stopped(unit))
        else:
            self._stopped(unit)

    async def _run_stop(self, run: Run) -> None:
        """Run the ExecStop of a unit of the type oneshot."""
        for command in self._options(run.unit).get("ExecStop", []):
            await run_argv(self.guest, "root", shlex.split(command))
        if run.is_current:
            self._end(run.unit)
            self._stopped(run.unit)

    def _stopped(self, unit: Unit) -> None:
        has_failed = unit.fails_to_stop and unit.sub in ("stop-sigterm", "failed")
        if unit.active != "inactive":
            unit.is_now("failed" if has_failed else "inactive", "failed" if has_failed else "dead")
            self.note(unit, f"Stopped {self.title(unit)}.")
        unit.result = "exit-code" if has_failed else "success"
        if unit.starts_next:
            unit.starts_next = False
            self.start(unit)

    async def stopped(self, unit: Unit) -> None:
        """Wait until a unit that is being stopped has ended, or the machine has."""
        while unit.active == "deactivating" and not self.guest.is_off.is_set():
            await self.guest.clock.sleep(ENDING_S)

    def reset_failed(self, unit: Unit) -> None:
        """Clear a unit's failed state and its restart counter."""
        if unit.active == "failed":
            unit.is_now("inactive", "dead")
        unit.result, unit.restarts = "success", 0

    def main_process_exited(self, unit: Unit, status: int, process: str = "Main") -> None:
        """Handle the exit of a main process or a failed control process, and restart the unit if so configured."""
        self._end(unit)
        was_starting = unit.active == "activating"
        never_notified = was_starting and self._options(unit).get("Type") == ["notify"]
        unit.exit_status = status
        unit.result = "exit-code" if status else "protocol" if never_notified else "success"
        if status:
            text = f"code=exited, status={status}/{_STATUSES.get(status, 'n/a')}"
            self.note(unit, f"{unit.name}: {process} process exited, {text}")
        if unit.result == "success":
            self.note(unit, f"{unit.name}: Deactivated successfully.")
        else:
            self.note(unit, f"{unit.name}: Failed with result '{unit.result}'.")
        if unit.result != "success" and was_starting:
            self.note(unit, f"Failed to start {self.title(unit)}.")
        self.note(unit, f"{unit.name}: Consumed 2.417s CPU time.")
        options = self._options(unit)
        policy = options.get("Restart", ["no"])[-1]
        if policy != "always" and not (policy == "on-failure" and status):
            unit.is_now("failed" if status else "inactive", "failed" if status else "dead")
            unit.is_counted_anew = True
            return
        unit.is_now("activating", "auto-restart")
        self.guest.after(float(options.get("RestartSec", ["0.1"])[-1].removesuffix("s")), lambda: self._restart(unit))

    def run_transient(self, name: str, argv: list[str]) -> bool:
        """Run a command as a unit without a file, which is gone when it ends. False if there is one of that name."""
        if name in self.units and self.units[name].active != "inactive":
            return False
        unit = self.units[name] = Unit(name, "")
        run = unit.run = Run(self, unit, argv, {})
        unit.main_pid, self._next_pid = self._next_pid, self._next_pid + 7
        unit.is_now("active", "running")
        self.note(unit, f"Started {name} - {' '.join(argv)}.")

        async def work() -> None:
            result = await run_argv(self.guest, "root", argv)
            for line in (result.out + result.err).decode(errors="replace").splitlines():
                run.log(line)
            if run.is_current:
                self._end(unit)
                unit.is_now("inactive", "dead")
                self.note(unit, f"{name}: Deactivated successfully.")

        self.guest.background(work())
        return True

    def enable(self, unit: Unit) -> str:
        """Enable a unit. Return the new symlink, or an empty string if it already exists."""
        link = f"{WANTS_FOLDER}/{unit.name}"
        if self.guest.files.exists(link):
            return ""
        self.guest.files.make_folder(WANTS_FOLDER, parents=True)
        self.guest.files.make_link(link, unit.path)
        return link

    def disable(self, unit_name: str) -> str:
        """Disable a unit, and return the removed symlink, if any."""
        link = f"{WANTS_FOLDER}/{unit_name}"
        if unit_name not in self._wanted():
            return ""
        self.guest.files.remove(link)
        return link

    def file_state(self, unit: Unit) -> str:
        """enabled, disabled, or static for a unit without [Install]."""
        if unit.name in self._wanted():
            return "enabled"
        return "disabled" if "WantedBy" in self._options(unit) else "static"

    def reload(self) -> None:
        """Read /etc/fstab again; units are read whenever they are looked at."""
        self.fstab = read_fstab(self.guest.files)

    def boot(self) -> None:
        """Start what is enabled, with an empty /run."""
        for path in self.guest.files.below("/run"):
            if self.guest.files.is_file(path):
                self.guest.files.remove(path)
        self.reload()
        for name in self._wanted():
            if self._path(name):
                self.start(self.find(name))

    def begin_shutdown(self) -> float:
        """Stop k3s, and return the number of seconds by which pods delay the shutdown."""
        self.is_shutting_down = True
        for unit in self.units.values():
            if unit.sub == "exited":
                self.stop(unit)
        if not self.guest.has_pods:
            return 0.0
        for unit in list(self.units.values()):
            if unit.name.startswith("k3s"):
                self.stop(unit)
        return _PODS_ENDING_S

    @property
    def is_stopping_services(self) -> bool:
        """Does the ExecStop of a unit still run?"""
        return any(unit.sub == "stop" for unit in self.units.values())

    def halt(self) -> None:
        """Stop everything without logging, as in a power cut."""
        for unit in self.units.values():
            self._end(unit)

    def running(self) -> list[Program]:
        """The programs of services that run."""
        return [unit.run.program for unit in self.units.values() if unit.run and unit.run.program]

    def note(self, unit: Unit, text: str) -> None:
        """Write a message from systemd about a unit to the journal."""
        self.guest.journal.write(unit.name, "systemd[1]", text)

    def _restart(self, unit: Unit) -> None:
        if unit.sub != "auto-restart" or not self._path(unit.name):
            return
        unit.restarts += 1
        self.note(unit, f"{unit.name}: Scheduled restart job, restart counter is at {unit.restarts}.")
        self._mount_and_launch(unit)

    def _mount_and_launch(self, unit: Unit, waited_s: float = 0.0) -> None:
        """Start a unit after its required mounts. It fails if a mount fails or its disk never appears."""
        unit.is_waiting = unit.lacks_mount = False
        try:
            for path in " ".join(self._options(unit).get("RequiresMountsFor", [])).split():
                reach(self.guest, path, self.fstab)
        except MountFailed as failed:
            if isinstance(failed, SourceMissing) and waited_s < failed.line.device_timeout_s:
                unit.is_waiting = True
                self.guest.after(_LOOK_FOR_DEVICE_S, lambda: self._recheck(unit, waited_s + _LOOK_FOR_DEVICE_S))
                return
            note_failure(self.guest, failed)
            unit.lacks_mount = True
            unit.is_now("inactive", "dead")
            self.note(unit, f"Dependency failed for {self.title(unit)}.")
            self.note(unit, f"{unit.name}: Job {unit.name}/start failed with result 'dependency'.")
        else:
            self._launch(unit)

    def _recheck(self, unit: Unit, waited_s: float) -> None:
        if unit.is_waiting:
            self._mount_and_launch(unit, waited_s)

    async def _prepare(self, run: Run, commands: list[str]) -> None:
        """Run the ExecStartPre commands. A leading `-` allows a command to fail."""
        for command in commands:
            result = await run_argv(self.guest, "root", shlex.split(command.lstrip("-+!:@")))
            if not run.is_current:
                return
            for line in (result.out + result.err).decode(errors="replace").splitlines():
                run.log(line)
            if result.exit_code and not command.startswith("-"):
                self.main_process_exited(run.unit, result.exit_code, "Control")
                return
        self._execute(run)

    def _launch(self, unit: Unit) -> None:
        options = self._options(unit)
        argv = shlex.split(options.get("ExecStart", [""])[-1]) or ["/bin/false"]
        run = Run(self, unit, argv, self._environment(unit, options), bound_to=options.get("BindsTo", [""])[-1])
        unit.run, unit.main_pid, unit.result = run, self._next_pid, "success"
        unit.invocation = uuid.uuid4().hex
        self._next_pid += 7
        unit.is_now("activating", "start")
        self.note(unit, f"Starting {self.title(unit)}...")
        if options.get("Type") == ["oneshot"]:
            self.guest.background(self._prepare(run, options["ExecStart"]))
        elif before := options.get("ExecStartPre"):
            unit.is_now("activating", "start-pre")
            self.guest.background(self._prepare(run, before))
        else:
            self._execute(run)

    def _execute(self, run: Run) -> None:
        options = self._options(run.unit)
        if options.get("Type") == ["oneshot"]:  # its commands have run
            run.unit.is_now("active", "exited")
            if options.get("RemainAfterExit") != ["yes"]:
                self.stop(run.unit)
            return
        run.unit.is_now("activating", "start")
        run.program = self.programs(run)
        if run.program:
            run.do(run.program.start)
        else:
            self.note(
                run.unit, f"{run.unit.name}: Failed to locate executable {run.argv[0]}: No such file or directory"
            )
            run.exited(_EXEC_FAILED)

    def _end(self, unit: Unit) -> None:
        run, unit.run, unit.main_pid = unit.run, None, 0
        if run and run.program:
            run.program.stop()
        for other in list(self.units.values()):
            if other.run and other.run.bound_to == unit.name and not self.guest.is_off.is_set():
                self.stop(other)

    def _path(self, name: str) -> str:
        paths = (f"{folder}/{name}" for folder in (ADMIN_FOLDER, VENDOR_FOLDER))
        return next((path for path in paths if self.guest.files.is_file(path)), "")

    def _wanted(self) -> list[str]:
        return self.guest.files.names(WANTS_FOLDER) if self.guest.files.is_folder(WANTS_FOLDER) else []

    def files_of(self, unit: Unit) -> list[str]:
        """Return the unit file and its drop-ins by name. An administrator's file overrides that of a package."""
        files, names = self.guest.files, dict[str, str]()
        for folder in (f"{VENDOR_FOLDER}/{unit.name}.d", f"{ADMIN_FOLDER}/{unit.name}.d"):
            inside = files.names(folder) if files.is_folder(folder) else []
            names |= {name: f"{folder}/{name}" for name in inside if name.endswith(".conf")}
        return [path for path in (unit.path, *(names[name] for name in sorted(names))) if files.is_file(path)]

    def _options(self, unit: Unit) -> dict[str, list[str]]:
        """Return all values of each option. An empty value clears the earlier ones."""
        found: dict[str, list[str]] = {}
        for path in self.files_of(unit):
            section = ""
            text = re.sub(r"(?m)^[ \t]*[#;].*\n?", "", self.guest.files.read(path).decode())  # also in a continued line
            for line in re.sub(r"\\\r?\n", " ", text).splitlines():
                name, sign, value = map(str.strip, line.partition("="))
                if line.startswith("["):
                    section = line.strip("[] ")
                elif sign and section == _SECTIONS.get(name, "Service"):
                    found[name] = [*found.get(name, []), value] if value else []
        return {name: values for name, values in found.items() if values}

    def _environment(self, unit: Unit, options: Mapping[str, list[str]]) -> dict[str, str]:
        values: dict[str, str] = {}
        for path in options.get("EnvironmentFile", []):
            plain = path.removeprefix("-").replace("%N", unit.name.removesuffix(".service"))
            if self.guest.files.is_file(plain):
                lines = shlex.split(self.guest.files.read(plain).decode(), comments=True)
                values |= {name: value for name, _, value in (line.partition("=") for line in lines)}
        return values
