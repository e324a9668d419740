"""`systemctl` in a guest, as far as k3s and the guest agent need it; the others of its verbs are refused by name."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING

from pvelab.guest.mounts import CheckFailed, MountFailed, SourceMissing, mount_unit, note_failure, reach
from pvelab.guest.systemd import NoSuchUnit, Unit
from pvelab.guest.ubuntu import AGENT_UNIT, SSH_UNIT
from pvelab.network.machines import UsageError, read_options
from pvelab.shell.command_line import start

if TYPE_CHECKING:
    from pvelab.guest.machine import GuestMachine
    from pvelab.network.machines import Process

Options = dict[str, str]
_NOT_RUNNING, _UNKNOWN = 3, 4
_MISSING = {
    "start": ("Failed to {0} {1}: Unit {1} not found.", 5),
    "restart": ("Failed to {0} {1}: Unit {1} not found.", 5),
    "stop": ("Failed to {0} {1}: Unit {1} not loaded.", 5),
    "reset-failed": ("Failed to reset failed state of unit {1}: Unit {1} not loaded.", 1),
    "enable": ("Failed to {0} unit: Unit file {1} does not exist.", 1),
    "disable": ("Failed to {0} unit: Unit file {1} does not exist.", 1),
    "cat": ("No files found for {1}.", 1),
}
"""The message and exit code for a unit that does not exist."""
_POLL_S = 1.0
_SHUTDOWN_S = 2.0
_PATIENCE_S = 3600.0
_DEVICE_TIMEOUT_S = 90.0
"""How long systemd waits for a device that a unit is bound to, as the guest agent to its port."""
_LACKS_OTHER = "A dependency job for {} failed. See 'journalctl -xe' for details."
_PODS = "kubepods.slice"
"""In the emulator, stopping this slice ends its containers at once, but not their shims."""
_NEEDS_ROOT = ("start", "stop", "restart", "reset-failed", "enable", "disable", "daemon-reload")


async def systemctl(guest: GuestMachine, process: Process) -> int:
    """systemctl [--now] [--no-block] [-p NAMES] [--value] VERB UNIT...: the exit code of the last that failed"""
    options, words = read_options(process, "p:", ["now", "no-block", "no-legend", "value"])
    verb, *names = words or [""]
    if verb in _NEEDS_ROOT and process.user != "root":
        process.print_error(f"Failed to {verb} {' '.join(names)}: Interactive authentication required.")
        return 1
    if verb in ("reboot", "poweroff"):
        return _shut_down(guest, process, stays_off=verb == "poweroff")
    if verb == "list-jobs" and "--no-legend" in options:
        return _list_jobs(guest, process)
    if verb == "is-system-running":
        state = "stopping" if guest.systemd.is_shutting_down else "running" if guest.is_booted else "starting"
        process.print(state)
        return int(state != "running")
    if verb == "daemon-reload":
        guest.systemd.reload()
    code = 0
    for number, name in enumerate(names):
        if number and verb == "show":
            process.print("")
        full = mount_unit(name) if name.startswith("/") else name if "." in name else f"{name}.service"
        code = await _do(guest, process, options, (verb, full)) or code
    return code if names or verb == "daemon-reload" else _fail_with(process, f"Unknown command verb '{verb}'.", 1)


def _list_jobs(guest: GuestMachine, process: Process) -> int:
    """Print the jobs that stop a unit. Other jobs are not emulated."""
    for number, unit in enumerate(guest.systemd.units.values(), start=100):
        if unit.active == "deactivating":
            process.print(f"{number} {unit.name} stop running")
    return 0


async def reboot(guest: GuestMachine, process: Process) -> int:
    """reboot [now]"""
    if process.argv[1:] not in ([], ["now"]):
        raise UsageError("no options are known here")
    return _shut_down(guest, process)


def _shut_down(guest: GuestMachine, process: Process, *, stays_off: bool = False) -> int:
    """Start the shutdown as soon as the command has exited."""
    if process.user != "root":
        return _fail_with(process, "Call to Reboot failed: Interactive authentication required.", 1)
    finish = guest.systemd.power_off if stays_off else guest.systemd.reboot
    if finish is None:
        raise UsageError("the lab does not reboot this machine")

    def finish_when_stopped() -> None:
        if guest.systemd.is_stopping_services:
            guest.after(_POLL_S, finish_when_stopped)
        else:
            finish()

    guest.after(_SHUTDOWN_S + guest.systemd.begin_shutdown(), finish_when_stopped)
    return 0


async def systemd_run(guest: GuestMachine, process: Process) -> int:
    """systemd-run --unit=NAME --collect PROGRAM ARGUMENT...: does not wait for it, unlike the form with --wait"""
    match process.argv[1:]:
        case ["--wait", "--collect", "--quiet", *argv] if argv and process.user == "root":
            process.argv = argv
            return await start(process)
        case [named, "--collect", *argv] if named.startswith("--unit=") and argv and process.user == "root":
            name = f"{named.removeprefix('--unit=')}.service"
        case _:
            raise UsageError("only --unit=NAME --collect PROGRAM..., as root, is known here")
    if not guest.systemd.run_transient(name, argv):
        why = f"Unit {name} was already loaded or has a fragment file."
        return _fail_with(process, f"Failed to start transient service unit: {why}", 1)
    process.print_error(f"Running as unit: {name}")
    return 0


async def _do(guest: GuestMachine, process: Process, options: Options, job: tuple[str, str]) -> int:
    (verb, name), systemd = job, guest.systemd
    if verb == "start" and name.endswith(".mount"):
        return await _mount(guest, process, name)
    if job == ("stop", _PODS):
        guest.journal.write(_PODS, "systemd[1]", f"Removed slice {_PODS} - libcontainer container {_PODS}.")
        return 0
    try:
        unit = systemd.find(name)
    except NoSuchUnit:
        return _without_unit(process, options, job)
    match verb:
        case "start" | "restart":
            if verb == "restart":
                systemd.stop(unit)
                if unit.name == SSH_UNIT:
                    guest.sshd_restarted()
            return await _start(guest, process, unit, waits="--no-block" not in options)
        case "stop":
            systemd.stop(unit)
            if "--no-block" not in options:
                await systemd.stopped(unit)
        case "reset-failed":
            systemd.reset_failed(unit)
        case "enable":
            if link := systemd.enable(unit):
                process.print_error(f"Created symlink {link} → {unit.path}.")
            systemd.reload()
            return await _start(guest, process, unit, waits=True) if "--now" in options else 0
        case "disable":
            if link := systemd.disable(unit.name):
                process.print_error(f'Removed "{link}".')
            systemd.reload()
            if "--now" in options:
                systemd.stop(unit)
                await systemd.stopped(unit)
        case "is-active":
            process.print(unit.active)
            return 0 if unit.active == "active" else _NOT_RUNNING
        case "is-enabled":
            process.print(state := systemd.file_state(unit))
            return int(state == "disabled")
        case "show":
            _show(process, options, systemd.properties(unit))
        case "cat":
            for number, path in enumerate(systemd.files_of(unit)):
                try:
                    text = guest.files.read(path, process.user)
                except PermissionError:
                    return _fail_with(process, f"Failed to cat {path}: Permission denied", 1)
                process.print(f"\n# {path}" if number else f"# {path}")
                process.out += text
        case _:
            return _fail_with(process, f"Unknown command verb '{verb}'.", 1)
    return 0


def _without_unit(process: Process, options: Options, job: tuple[str, str]) -> int:
    verb, name = job
    if verb == "show":
        _show(process, options, {"Id": name, "LoadState": "not-found", "ActiveState": "inactive", "InvocationID": ""})
        return 0
    if verb in ("is-active", "is-enabled"):
        process.print("inactive" if verb == "is-active" else "not-found")
        return _UNKNOWN
    text, code = _MISSING.get(verb, ("Unknown command verb '{0}'.", 1))
    return _fail_with(process, text.format(verb, name), code)


def _fail_with(process: Process, text: str, code: int) -> int:
    process.print_error(text)
    return code


def _show(process: Process, options: Options, properties: dict[str, str]) -> None:
    asked = re.split("[,\n]", options.get("-p", ",".join(properties)))
    for key, value in properties.items():
        if key in asked:
            process.print(value if "--value" in options else f"{key}={value}")


async def _mount(guest: GuestMachine, process: Process, name: str) -> int:
    """Mount what a line of /etc/fstab says, and what it needs; nothing is mounted twice."""
    line = next((line for line in guest.systemd.fstab if mount_unit(line.point) == name), None)
    if line is None:
        return _fail_with(process, f"Failed to start {name}: Unit {name} not found.", 5)
    try:
        reach(guest, line.point, guest.systemd.fstab)
    except MountFailed as failed:
        note_failure(guest, failed)
        if isinstance(failed, SourceMissing):
            await guest.clock.sleep(failed.line.device_timeout_s)
        if isinstance(failed, SourceMissing | CheckFailed):
            return _fail_with(process, _LACKS_OTHER.format(name), 1)
        return _fail_with(process, 'Job failed. See "journalctl -xe" for details.', 1)
    return 0


async def _start(guest: GuestMachine, process: Process, unit: Unit, *, waits: bool) -> int:
    """Start a unit, and wait for the job: for ever, where the unit sets no limit."""
    if unit.name == AGENT_UNIT and not guest.hardware.has_agent_port:
        await guest.clock.sleep(_DEVICE_TIMEOUT_S)
        return _fail_with(process, _LACKS_OTHER.format(unit.name), 1)
    guest.systemd.start(unit)
    if not waits:
        return 0
    await guest.systemd.stopped(unit)
    run, waited_s = unit.run, 0.0
    while unit.is_waiting or (run and unit.run is run and unit.active == "activating"):
        if waited_s >= _PATIENCE_S:
            await guest.is_off.wait()
            return 1
        await guest.clock.sleep(_POLL_S)
        waited_s += _POLL_S
        run = run or unit.run
    if run and unit.run is run:
        return 0
    if unit.lacks_mount:
        return _fail_with(process, _LACKS_OTHER.format(unit.name), 1)
    process.print_error(f"Job for {unit.name} failed because the control process exited with error code.")
    return _fail_with(process, f'See "systemctl status {unit.name}" and "journalctl -xeu {unit.name}" for details.', 1)
