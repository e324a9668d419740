"""cloud-init in a guest, which applies the data on the VM's cloud-init drive and reports its status.

The messages are those of cloud-init 25.
"""

from __future__ import annotations

import ipaddress
import json
import shlex
from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

import yaml

from pvelab.guest import apt, ubuntu
from pvelab.guest.bootcmd import CLOUD, SETTINGS, is_module_listed, run_bootcmd
from pvelab.guest.defects import Defect
from pvelab.network.machines import UsageError
from pvelab.shell.command_line import run

if TYPE_CHECKING:
    from pvelab.guest.machine import CloudInit, Disk, GuestMachine
    from pvelab.network.machines import Process

VERSION = "25.2-0ubuntu1~24.04.1"
PACKAGE_S = 8.0
UPGRADE_S = 60.0
LAST_S = 2.0
DATASOURCE = "DataSourceNoCloud [seed=/dev/sr0]"
_OUTPUT_LOG = "/var/log/cloud-init-output.log"
_LOCK_WAIT_S = 30.0
_DEPRECATED_USER = (
    "'user' of type string is deprecated in 22.2 and scheduled to be removed in 27.2. Use 'users' list instead."
)
"""Proxmox writes `user: NAME`."""
_KNOWN = frozenset(
    {"hostname", "fqdn", "manage_etc_hosts", "user", "password", "ssh_authorized_keys", "chpasswd", "users"}
    | {"package_update", "package_upgrade", "packages", "runcmd", "disable_root"}
)
_STEPS = ("users_groups", "ssh", "set_passwords", "runcmd", "scripts_vendor", "scripts_user")
_PACKAGE_STEP = "package_update_upgrade_install"
"""Unlike the other steps, it leaves no mark unless the data asks for it."""
_LOADER = getattr(yaml, "CSafeLoader", yaml.SafeLoader)
"""Uses libyaml if it is available, because a cluster of guests parses a dozen documents at each start."""


# --- the documents ---


@dataclass(slots=True)
class Seed:
    """The user data merged over the vendor data, the network by lower-case MAC, and any parsing problems.

    An empty address means DHCP.
    """

    instance_id: str
    config: dict[str, Any]
    addresses: dict[str, tuple[str, int]]
    warnings: list[str] = field(default_factory=list)
    gateways: dict[str, str] = field(default_factory=dict)
    name_servers: tuple[str, ...] = ()
    documents: Mapping[str, str] = field(default_factory=dict)


def read_seed(documents: Mapping[str, str]) -> Seed:
    """Read user, vendor, network and meta; what cannot be read counts as empty and is warned about."""
    warnings: list[str] = []

    def read(kind: str) -> dict[str, Any]:
        try:
            found = yaml.load(documents.get(kind, ""), Loader=_LOADER) or {}
        except yaml.YAMLError as problem:
            found = str(problem).splitlines()[0]
        if isinstance(found, dict):
            return found
        warnings.append(f"Failed loading yaml blob. Invalid format at {kind}-data: {found}")
        return {}

    config = read("vendor") | read("user")
    if unknown := sorted(map(str, config.keys() - _KNOWN)):
        warnings.append(f"cloud-config failed schema validation! ({', '.join(unknown)})")
    network = read("network").get("config", [])
    cards = [one for one in network if one["type"] == "physical"]
    subnets = [(one["mac_address"].lower(), part) for one in cards for part in one.get("subnets") or []]
    addresses = {mac: _address(part) for mac, part in subnets}
    gateways = {mac: part.get("gateway", "") for mac, part in subnets if part["type"] == "static"}
    servers = tuple(server for one in network if one["type"] == "nameserver" for server in one.get("address") or ())
    instance_id = str(read("meta").get("instance-id", "nocloud"))
    return Seed(instance_id, config, addresses, warnings, gateways, servers, dict(documents))


def _address(subnet: Mapping[str, Any]) -> tuple[str, int]:
    if subnet["type"] != "static":
        return "", 24
    interface = ipaddress.ip_interface(f"{subnet['address']}/{subnet['netmask']}")
    return str(interface.ip), interface.network.prefixlen


# --- its stages ---


def begin(guest: GuestMachine, seed: Seed) -> bool:
    """Run the early stages. Return True if the disk has last booted as another instance, or never."""
    state, disk = guest.cloud_init, guest.disk
    state.status, state.detail, state.updated_at = "running", DATASOURCE, guest.clock.now()
    for warning in seed.warnings:
        state.recovered("WARNING", warning)
    held = guest.defect_values(Defect.HOSTNAME)
    hostname = str(held[-1] if held else seed.config.get("hostname") or "").partition(".")[0]
    if hostname:
        ubuntu.set_hostname(disk, hostname)
        guest.hostname = hostname
    for kind in ("user", "vendor"):
        data = seed.documents.get(kind, "").encode()
        disk.files.provide(f"{CLOUD}/instances/{seed.instance_id}/{kind}-data.txt", data, mode=0o600)
    if disk.instance_id == seed.instance_id:
        return False
    disk.instance_id = seed.instance_id
    state.steps = _list_due_steps(guest, seed)

    user = str(seed.config.get("user", "ubuntu"))
    if "users_groups" in state.steps:
        ubuntu.add_account(disk, user, [], sudo=True)
    if "ssh" in state.steps:
        keys = seed.config.get("ssh_authorized_keys", [])
        if user in disk.accounts and all(isinstance(key, str) for key in keys):  # YAML reads `a: b` as a mapping
            ubuntu.add_account(disk, user, keys, sudo=False)
        if not disk.files.is_file(ubuntu.HOST_KEY) or deletes_host_keys(disk):
            ubuntu.keep_host_key(disk)
    for step in state.steps:
        disk.files.provide(f"{CLOUD}/instances/{seed.instance_id}/sem/config_{step}")
    if "user" in seed.config:
        state.recovered("DEPRECATED", _DEPRECATED_USER)
    return True


def _list_due_steps(guest: GuestMachine, seed: Seed) -> list[str]:
    """Run `bootcmd`. Return the steps that have no mark after that."""
    files, folder = guest.disk.files, f"{CLOUD}/instances/{seed.instance_id}"
    if not run_bootcmd(files, seed.instance_id, seed.config):
        guest.cloud_init.fail("bootcmd", "ProcessExecutionError('Unexpected error while running command.')")

    has_packages = not seed.config.keys().isdisjoint(("packages", "package_update", "package_upgrade"))
    wanted = (*_STEPS, _PACKAGE_STEP) if has_packages else _STEPS
    listed = (step for step in wanted if is_module_listed(files, step))
    return [step for step in listed if not files.exists(f"{folder}/sem/config_{step}")]


def deletes_host_keys(disk: Disk) -> bool:
    """Its option `ssh_deletekeys`, which is on unless a file turns it off."""
    files = disk.files
    return not any(b"ssh_deletekeys: false" in files.read(f"{SETTINGS}/{name}") for name in files.names(SETTINGS))


def finish(guest: GuestMachine, seed: Seed, *, is_new: bool) -> None:
    """The final stage: packages and commands of a new instance, then the status."""
    if "hang" not in guest.defect_values(Defect.CLOUD_INIT):
        guest.background(_finish(guest, seed.config if is_new else {}))


async def _finish(guest: GuestMachine, config: Mapping[str, Any]) -> None:
    state, has_failed = guest.cloud_init, "error" in guest.defect_values(Defect.CLOUD_INIT)
    if _PACKAGE_STEP in state.steps and (config.get("packages") or config.get("package_upgrade")):
        await _install_packages(guest, list(config.get("packages", [])), upgrades=bool(config.get("package_upgrade")))
    for command in config.get("runcmd", []) if "scripts_user" in state.steps else ():
        line = shlex.join(map(str, command)) if isinstance(command, list) else str(command)
        result = await run(guest, "root", line)
        _say(guest, (result.out + result.err).decode(errors="replace"))
        has_failed = has_failed or result.exit_code != 0
    await guest.sleep(LAST_S)
    while any(
        unit.is_waiting or unit.sub in ("start", "start-pre") for unit in guest.systemd.units.values()
    ):  # it comes after multi-user.target
        await guest.sleep(1.0)
    if has_failed:
        state.fail("scripts_user", "RuntimeError('Runparts: 1 failures (runcmd) in 1 attempted commands')")
    if "degraded" in guest.defect_values(Defect.CLOUD_INIT):
        state.recovered("WARNING", "Could not match supplied host pattern, ignoring: all")
    state.status, state.updated_at = "done", guest.clock.now()
    state.errors += state.errors_of_stage
    when = datetime.fromtimestamp(guest.clock.now(), UTC)
    _say(guest, f"Cloud-init v. {VERSION} finished at {when:%a, %d %b %Y %H:%M:%S +0000}. Datasource {DATASOURCE}.\n")


async def _install_packages(guest: GuestMachine, names: list[str], *, upgrades: bool) -> None:
    """Upgrade and install packages, after waiting briefly for the dpkg lock."""
    waited_s = 0.0
    while apt.lock_holder(guest):
        if waited_s >= _LOCK_WAIT_S:
            guest.cloud_init.fail("package_update_upgrade_install", "TimeoutError('Could not get apt lock')")
            return
        await guest.sleep(1.0)
        waited_s += 1.0
    guest.installing = "1043 (apt-get)"
    work_s = UPGRADE_S * upgrades + PACKAGE_S * bool(names)
    await guest.sleep(apt.OFFLINE_S if apt.is_offline(guest) else work_s)
    guest.installing = ""
    apt.refresh(guest)
    missing = apt.missing(guest, names)
    apt.put_in_place(guest, [name for name in names if name not in missing])
    if missing:
        _say(guest, "".join(f"E: Unable to locate package {name}\n" for name in missing))
        listed = ", ".join(f"'{name}'" for name in missing)
        text = f"Failed to install the following packages: {{{listed}}}. See associated package manager logs for"
        guest.cloud_init.fail("package_update_upgrade_install", f'PackageInstallerError("{text} more details.")')


def _say(guest: GuestMachine, text: str) -> None:
    """Write to cloud-init's own log of output."""
    said = guest.files.read(_OUTPUT_LOG) if guest.files.is_file(_OUTPUT_LOG) else b""
    guest.files.provide(_OUTPUT_LOG, said + text.encode())


# --- its status ---


async def cloud_init(guest: GuestMachine, process: Process) -> int:
    """`cloud-init status [--format json]`"""
    state = guest.cloud_init
    match process.argv[1:]:
        case ["status", "--format", "json"]:
            process.print(json.dumps(_document(state), indent=2, sort_keys=True))
        case ["status"]:
            process.print(f"status: {_document(state)['status']}")
        case _:
            raise UsageError("only `status [--format json]` is known here", 2)
    return 1 if state.errors else 2 if state.recoverable else 0


def _document(state: CloudInit) -> Mapping[str, Any]:
    status = extended = state.status
    if state.errors:
        status, extended = "error", f"error - {state.status}"
    elif state.recoverable and state.status in ("running", "done"):
        extended = f"degraded {state.status}"
    moment = datetime.fromtimestamp(state.updated_at, UTC)
    return {
        "boot_status_code": "disabled-by-generator" if status == "disabled" else "enabled-by-generator",
        "datasource": "nocloud" if state.updated_at else "",
        "detail": state.detail,
        "errors": state.errors,
        "extended_status": extended,
        "last_update": f"{moment:%a, %d %b %Y %H:%M:%S +0000}" if state.updated_at else "",
        "recoverable_errors": state.recoverable,
        "status": status,
    }
