"""The systemd user timer that starts scheduled runs."""

from __future__ import annotations

import getpass
import re
import shlex
from hashlib import sha256
from pathlib import Path

from homelab.cli.commands.schedule.command_line import Call, ended, output
from homelab.cli.commands.schedule.entries import NAME_THE_FILE, Entry, env_file_of_line
from homelab.config.env_file import config_home
from homelab.config.files import identity
from homelab.errors import HomelabError
from homelab.runtime.invocation import command
from homelab.runtime.private_files import make_folder, write_whole

FIRST_NAME = "homelab"
"""Of the units for the first `.env`. Further ones add the file's identity."""
_SERVICE_FILE = re.compile(r"homelab(-[0-9a-f]{8})?\.service")
EVERY_30_MINUTES = "OnCalendar=*:0/30\n"
_TIMER_TEXT = f"""\
[Unit]
Description=Run homelab every 30 minutes

[Timer]
{EVERY_30_MINUTES}\
RandomizedDelaySec=60
Persistent=true

[Install]
WantedBy=timers.target
"""
_SERVICE_TEXT = """\
[Unit]
Description=homelab: one healthy VM on every Proxmox node

[Service]
Type=oneshot
{environment}\
{start}\
# Another run is going on: no failure.
SuccessExitStatus=4
# A run that is stopped finishes what it has begun, and needs its SSH proxies for that.
KillMode=mixed
"""


def is_available() -> bool:
    """Does a systemd user manager answer?"""
    return ended("systemctl", "--user", "show-environment").returncode == 0


def entries() -> list[Entry]:
    """The services with the names that install() gives, whoever wrote them. Raises HomelabError."""
    services = sorted(path for path in _folder().glob("*.service") if _SERVICE_FILE.fullmatch(path.name))
    return [entry_of(path.stem, _read(path)) for path in services]


def entry_of(name: str, service: str) -> Entry:
    """`service` is the text of the unit."""
    starts = " ".join(line for line in service.splitlines() if line.startswith("ExecStart="))
    return Entry(name, env_file_of_line(starts.replace("%%", "%").replace("$$", "$")))


def install(call: Call, env_file: Path) -> None:
    """Write the units for this `.env`, and start the timer.

    Raises HomelabError, also if the service has another command and is not as homelab wrote it.
    """
    timer, service = _paths(_name_for(env_file))
    before = _read(service) if service.exists() else None
    if before is None or _start_line(call) not in before:
        if before is not None and not is_as_written(before):
            cure = f"to have it replaced: {removal(service.stem)}; then {command('schedule')}"
            cure += "" if entry_of(service.stem, before).env_file else f"; {NAME_THE_FILE}"
            raise HomelabError(f"{service} is there already", f"it does not run {shlex.join(call.words)}", cure)
        _write(service, service_text(call))
    if not timer.exists():
        _write(timer, _TIMER_TEXT)
    _systemctl("daemon-reload")
    _systemctl("enable", "--now", timer.name)
    if not _runs_after_logout():
        ended("loginctl", "--no-ask-password", "enable-linger")


def remove(env_file: Path | None) -> bool:
    """Stop the timer of this `.env` and delete its units; False if there are none.

    Raises HomelabError if they were changed.
    """
    name = _name_for(env_file)
    timer, service = _paths(name)
    paths = [path for path in (timer, service) if path.exists()]
    for path in paths:
        if not is_as_written(_read(path)):
            raise HomelabError("nothing was removed", f"{path} was written or changed by somebody else", removal(name))
    if timer in paths:
        _systemctl("disable", "--now", timer.name)
    for path in paths:
        path.unlink()
    if paths:
        _systemctl("daemon-reload")
    return bool(paths)


def removal(name: str) -> str:
    """The commands with which the user removes the units."""
    there = [str(path) for path in _paths(name) if path.exists()]
    return f"systemctl --user disable --now {name}.timer; rm {shlex.join(there)}"


def description(entry: Entry) -> list[str]:
    """When it runs, and how to see the last run; empty if there is no timer. Raises HomelabError if it is off."""
    timer, service = _paths(entry.name)
    if not timer.exists():
        return []
    shown = _systemctl("show", timer.name, "--property=ActiveState,NextElapseUSecRealtime")
    state = dict(line.split("=", 1) for line in shown.splitlines())
    if state.get("ActiveState") != "active":
        raise HomelabError(f"{timer} is there, but the timer is off", "", command("schedule"))
    is_usual = EVERY_30_MINUTES in _read(timer)
    lines = [
        f"homelab runs {'every 30 minutes' if is_usual else f'as {timer} says'}, "
        f"next: {state.get('NextElapseUSecRealtime') or 'now'}",
        f"The last run: systemctl --user status {service.name}",
    ]
    if entry.env_file is None:
        lines.append(f"{service} does not say which .env it reads; {NAME_THE_FILE}")
    if not _runs_after_logout():
        lines.append(f"It stops when you log out, until root allows more: sudo loginctl enable-linger {_user()}")
    return lines


def log_command(entry: Entry) -> str:
    return f"journalctl --user -u {entry.name}.service"


def service_text(call: Call) -> str:
    environment = "".join(f"Environment={_quoted(f'{name}={text}')}\n" for name, text in call.variables.items())
    return _SERVICE_TEXT.format(environment=environment, start=_start_line(call))


def _start_line(call: Call) -> str:
    """systemd replaces $NAME in arguments, but not in the name of the program."""
    program, *arguments = map(_quoted, call.words)
    return f"ExecStart={' '.join([program, *(one.replace('$', '$$') for one in arguments)])}\n"


def _quoted(text: str) -> str:
    """A word in a unit, where % begins a specifier."""
    escaped = text.replace("\\", "\\\\").replace('"', '\\"').replace("%", "%%")
    return escaped if shlex.quote(text) == text else f'"{escaped}"'


def signed(text: str) -> str:
    """With a first line that shows whether the rest was changed."""
    checksum = sha256(text.encode()).hexdigest()[:16]
    return f"# homelab schedule --off removes this file, unless it was changed ({checksum}).\n{text}"


def is_as_written(text: str) -> bool:
    return text == signed(text.partition("\n")[2])


def _name_for(env_file: Path | None) -> str:
    """The name that the units of this `.env` have, or may have, or will get."""
    found = entries()
    names = [one.name for one in found if one.reads(env_file)] + [one.name for one in found if one.may_read(env_file)]
    if names:
        return names[0]
    return f"{FIRST_NAME}-{identity(env_file)}" if any(one.name == FIRST_NAME for one in found) else FIRST_NAME


def _folder() -> Path:
    return config_home() / "systemd" / "user"


def _paths(name: str) -> tuple[Path, Path]:
    """The timer and the service."""
    return _folder() / f"{name}.timer", _folder() / f"{name}.service"


def _read(path: Path) -> str:
    try:
        return path.read_text(encoding="utf-8", errors="replace")
    except OSError as error:
        raise HomelabError(f"{path} cannot be read", str(error.strerror), "check its permissions") from None


def _write(path: Path, text: str) -> None:
    try:
        make_folder(path.parent)
        write_whole(path, signed(text))
    except OSError as error:
        cure = "check the permissions of its folder"
        raise HomelabError(f"{path} cannot be written", str(error.strerror), cure) from None


def _systemctl(*words: str) -> str:
    cure = f"see systemctl --user status, which answers only if {_user()} has logged in, not by su or sudo"
    return output("systemctl", "--user", *words, cure=cure)


def _runs_after_logout() -> bool:
    return ended("loginctl", "show-user", _user(), "--property=Linger").stdout.strip() == b"Linger=yes"


def _user() -> str:
    return getpass.getuser()
