"""`apt-get`, `apt-mark`, `dpkg` and its lock in a guest, with a small package archive.

The messages are those of apt 2.7 (Ubuntu 24.04). Ubuntu's cloud image has no package lists.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from fnmatch import fnmatchcase
from typing import TYPE_CHECKING

from pvelab.guest import ubuntu
from pvelab.guest.defects import Defect
from pvelab.network.machines import UsageError, read_options

if TYPE_CHECKING:
    from pvelab.guest.machine import GuestMachine
    from pvelab.network.machines import Process

AGENT, ISCSI, KERNEL = "qemu-guest-agent", "open-iscsi", "linux-image-virtual"
VERSIONS = {
    **ubuntu.PACKAGES,
    KERNEL: "6.8.0-84.84",
    "openssl": "3.0.13-0ubuntu3.6",
    AGENT: "1:8.2.2+ds-0ubuntu1.10",
    ISCSI: "2.1.9-3ubuntu5.4",
    "nfs-common": "1:2.6.4-3ubuntu5.1",
    "cifs-utils": "2:7.0-2ubuntu0.2",
    "jq": "1.7.1-3ubuntu0.24.04.1",
    "keepalived": "1:2.2.8-1build2",
    "rsync": "3.2.7-1ubuntu1.2",
    "sysstat": "12.6.1-2",
}
"""The available packages. Some are newer than those in the image."""
NEW_KERNEL = "linux-image-6.8.0-84-generic"
"""What the newer version of KERNEL needs in addition."""
AUTOMATIC = "/var/lib/apt/extended_states"
REBOOT_REQUIRED = "/run/reboot-required"
LOCK = "/var/lib/dpkg/lock-frontend"
UPDATES = "/var/lib/dpkg/updates"
"""Contains numbered files if dpkg was interrupted, for example by a power cut."""
LISTS = "/var/lib/apt/lists/archive.ubuntu.com_ubuntu_dists_noble_InRelease"
ARCHIVE = "http://archive.ubuntu.com/ubuntu"
UPDATE_S, WORK_S, OFFLINE_S = 4.0, 8.0, 10.0
_FAILED = 100
_UNRESOLVED = "Temporary failure resolving 'archive.ubuntu.com'"


def lock_holder(guest: GuestMachine) -> str:
    """The process that installs packages now, as apt names it; empty if there is none."""
    return "1187 (unattended-upgr)" if _is_held(guest, Defect.APT_LOCK) else guest.installing


def _is_held(guest: GuestMachine, lock: Defect) -> bool:
    up_s = guest.clock.now() - guest.booted_at
    return any(isinstance(how, float) and (how == 0 or up_s < how) for how in guest.defect_values(lock))


def is_offline(guest: GuestMachine) -> bool:
    """Return whether the package archive is unreachable."""
    return bool(guest.defect_values(Defect.OFFLINE) or guest.defect_values(Defect.NO_ROUTE))


def refresh(guest: GuestMachine) -> None:
    """Fetch the package lists, where that is possible."""
    if not is_offline(guest):
        guest.files.provide(LISTS, b"Origin: Ubuntu\n")


def missing(guest: GuestMachine, names: Sequence[str]) -> list[str]:
    """Those packages that are neither installed nor in the package lists."""
    known = VERSIONS if guest.files.is_file(LISTS) else {}
    return [name for name in names if name not in known and not is_installed(guest, name)]


def is_installed(guest: GuestMachine, name: str) -> bool:
    """Return whether the package is installed."""
    return name in installed(guest)


def installed(guest: GuestMachine) -> dict[str, str]:
    """Return the versions of the installed packages."""
    status = guest.files.read(ubuntu.DPKG_STATUS).decode()
    return dict(re.findall(r"^Package: (\S+)\n(?:.+\n)*?Version: (\S+)", status, re.MULTILINE))


def _note_installed(guest: GuestMachine, names: Sequence[str], *, automatic: str = "") -> None:
    """Record packages at the archive's version, and create their directories unless they exist."""
    versions = installed(guest) | {name: VERSIONS.get(name, VERSIONS[KERNEL]) for name in names}
    guest.files.provide(ubuntu.DPKG_STATUS, ubuntu.dpkg_status(versions).encode())
    for name in names:
        ubuntu.unpack(guest.files, name)
    if automatic:
        guest.files.provide(AUTOMATIC, f"Package: {automatic}\nArchitecture: amd64\nAuto-Installed: 1\n".encode())


def has_agent(guest: GuestMachine) -> bool:
    """Is the guest agent installed?"""
    return is_installed(guest, AGENT)


def put_in_place(guest: GuestMachine, names: Sequence[str]) -> None:
    """Install packages. Only cron is started: the agent's service has nothing to enable, and iscsid waits for use."""
    if "cron" in names:
        ubuntu.add_unit(guest.files, "cron", *ubuntu.UNITS["cron"], is_wanted=True)
        guest.systemd.start(guest.systemd.find("cron.service"))
    if AGENT in names:
        ubuntu.add_unit(guest.files, AGENT, "QEMU Guest Agent", "/usr/sbin/qemu-ga", is_wanted=False)
    if ISCSI in names:
        ubuntu.add_unit(guest.files, "iscsid", "iSCSI initiator daemon (iscsid)", "/usr/sbin/iscsid", is_wanted=True)
        guest.systemd.disable("iscsid.service")
    if "keepalived" in names:  # the real unit is enabled, but a condition keeps it from starting without a config file
        ubuntu.add_unit(guest.files, "keepalived", "Keepalive Daemon", "/usr/sbin/keepalived", is_wanted=False)
    _note_installed(guest, names)


async def apt_get(guest: GuestMachine, process: Process) -> int:
    """apt-get [-q] [-y] [-o DPkg::Lock::Timeout=SECONDS] update | install PACKAGE... | [--with-new-pkgs] upgrade"""
    options, words = read_options(process, "qyo:", ["fix-broken", "no-install-recommends", "with-new-pkgs"])
    verb, *names = words or [""]
    if verb not in ("update", "install", "upgrade"):
        raise UsageError(f"invalid operation '{verb}'", _FAILED)
    if process.user != "root":
        process.print_error(f"E: Could not open lock file {LOCK} - open (13: Permission denied)")
    elif verb == "update":
        return await _update(guest, process)
    elif await _is_free(guest, process, dict(one.partition("=")[::2] for one in options.get("-o", "").split("\n"))):
        guest.installing = "2301 (apt-get)"
        try:
            if verb == "upgrade":
                return await _upgrade(guest, process, with_new="--with-new-pkgs" in options)
            return await _install(guest, process, names)
        finally:
            guest.installing = ""
    return _FAILED


async def dpkg(guest: GuestMachine, process: Process) -> int:
    """`dpkg [--force-confold] --configure -a`: finish an interrupted installation"""
    if [word for word in process.argv[1:] if word != "--force-confold"] != ["--configure", "-a"]:
        raise UsageError("only --configure -a is known here", 2)
    if process.user != "root":
        process.print_error("dpkg: error: requested operation requires superuser privilege")
        return 2
    for name in _cut_off(guest):
        guest.files.remove(f"{UPDATES}/{name}")
    return 0


async def dpkg_query(guest: GuestMachine, process: Process) -> int:
    """`dpkg-query -S PATH...`: the packages that own files"""
    options, paths = read_options(process, "S")
    if "-S" not in options or not paths:
        raise UsageError("only -S PATH... is known here", 2)
    code = 0
    for path in paths:
        owners = [name for name in installed(guest) if path in _listed_paths(guest, name)]
        if owners:
            process.print(f"{', '.join(owners)}: {path}")
        else:
            process.print_error(f"dpkg-query: no path found matching pattern {path}")
            code = 1
    return code


def _listed_paths(guest: GuestMachine, package: str) -> list[str]:
    return guest.files.read(f"{ubuntu.DPKG_INFO}/{package}.list").decode().splitlines()


async def apt_mark(guest: GuestMachine, process: Process) -> int:
    """`apt-mark showmanual`: list the packages that were not installed as dependencies"""
    if process.argv[1:] != ["showmanual"]:
        raise UsageError("only showmanual is known here", _FAILED)
    automatic = guest.files.read(AUTOMATIC).decode() if guest.files.is_file(AUTOMATIC) else ""
    for name in sorted(installed(guest)):
        if f"Package: {name}\n" not in automatic:
            process.print(name)
    return 0


def _cut_off(guest: GuestMachine) -> list[str]:
    return [name for name in guest.files.names(UPDATES) if name.isdigit()] if guest.files.exists(UPDATES) else []


async def _update(guest: GuestMachine, process: Process) -> int:
    """Update the lists. This succeeds offline too, needs no dpkg lock, and never waits for the lock on the lists."""
    if _is_held(guest, Defect.APT_LISTS_LOCK):
        process.print("Reading package lists...")
        process.print_error("E: Could not get lock /var/lib/apt/lists/lock. It is held by process 1102 (apt-get)")
        process.print_error("E: Unable to lock directory /var/lib/apt/lists/")
        return _FAILED
    await guest.clock.sleep(OFFLINE_S if is_offline(guest) else UPDATE_S)
    refresh(guest)
    if is_offline(guest):
        process.print(f"Ign:1 {ARCHIVE} noble InRelease\nErr:1 {ARCHIVE} noble InRelease\n  {_UNRESOLVED}")
        process.print_error(f"W: Failed to fetch {ARCHIVE}/dists/noble/InRelease  {_UNRESOLVED}")
        process.print_error("W: Some index files failed to download. They have been ignored, or old ones used instead.")
    else:
        process.print(f"Hit:1 {ARCHIVE} noble InRelease")
    process.print("Reading package lists...")
    return 0


async def _is_free(guest: GuestMachine, process: Process, settings: dict[str, str]) -> bool:
    """Wait for the dpkg lock until the timeout. The default is not to wait, and -1 waits forever."""
    left_s = float(settings.get("DPkg::Lock::Timeout", "0"))
    is_patient = left_s != 0
    while holder := lock_holder(guest):
        what = f"Could not get lock {LOCK}. It is held by process {holder}"
        if left_s == 0:
            if not is_patient:
                process.print_error(f"E: {what}")
            process.print_error(f"E: Unable to acquire the dpkg frontend lock ({LOCK}), is another process using it?")
            return False
        process.print(f"Waiting for cache lock: {what}...")
        await guest.clock.sleep(1.0)
        left_s -= 1.0
    return True


def _must_be_repaired(guest: GuestMachine, process: Process) -> bool:
    """Report an error if dpkg was interrupted."""
    if _cut_off(guest):
        repair = "you must manually run 'sudo dpkg --configure -a' to correct the problem."
        process.print_error(f"E: dpkg was interrupted, {repair} ")
    return bool(_cut_off(guest))


async def _fetch(guest: GuestMachine, process: Process, names: Sequence[str]) -> bool:
    """Download packages. On failure, print apt's errors and return False."""
    if not is_offline(guest):
        return True
    await guest.clock.sleep(OFFLINE_S)
    for name in names:
        version = VERSIONS.get(name, VERSIONS[KERNEL])
        process.print_error(f"E: Failed to fetch {ARCHIVE}/pool/{name}_{version}_amd64.deb  {_UNRESOLVED}")
    process.print_error("E: Unable to fetch some archives, maybe run apt-get update or try with --fix-missing?")
    return False


async def _upgrade(guest: GuestMachine, process: Process, *, with_new: bool) -> int:
    """Bring all packages to the versions of the package lists; those that need new packages only `with_new`."""
    if _must_be_repaired(guest, process):
        return _FAILED
    process.print("Reading package lists...\nBuilding dependency tree...\nReading state information...")
    process.print("Calculating upgrade...")
    is_listed = guest.files.is_file(LISTS)
    newer = [name for name, version in installed(guest).items() if is_listed and VERSIONS.get(name, version) != version]
    new, kept = ([NEW_KERNEL], []) if with_new and KERNEL in newer else ([], [one for one in newer if one == KERNEL])
    newer = [name for name in newer if name not in kept]
    for title, names in (
        ("The following packages have been kept back:", kept),
        ("The following NEW packages will be installed:", new),
        ("The following packages will be upgraded:", newer),
    ):
        if names:
            process.print(f"{title}\n  {' '.join(names)}")
    process.print(f"{len(newer)} upgraded, {len(new)} newly installed, 0 to remove and {len(kept)} not upgraded.")
    if not newer:
        return 0
    if not await _fetch(guest, process, [*new, *newer]):
        return _FAILED
    await guest.clock.sleep(WORK_S)
    _note_installed(guest, [*new, *newer], automatic=NEW_KERNEL if new else "")
    if new:
        guest.files.provide(REBOOT_REQUIRED, b"*** System restart required ***\n")
        guest.files.provide(f"{REBOOT_REQUIRED}.pkgs", f"{NEW_KERNEL}\nlinux-base\n".encode())
    return 0


async def _install(guest: GuestMachine, process: Process, wanted: Sequence[str]) -> int:
    """Install all packages, each as NAME or NAME=VERSION, or none."""
    if _must_be_repaired(guest, process):
        return _FAILED
    process.print("Reading package lists...\nBuilding dependency tree...\nReading state information...")
    versions = {name: version for name, _, version in (one.partition("=") for one in wanted)}
    unknown = missing(guest, [*versions])
    for name, version in versions.items():
        if name in unknown:
            process.print_error(f"E: Unable to locate package {name}")
        elif version and not fnmatchcase(VERSIONS[name], version):
            unknown.append(name)
            process.print_error(f"E: Version '{version}' for '{name}' was not found")
    if unknown:
        return _FAILED
    new = [name for name in versions if not is_installed(guest, name)]
    if not new:
        process.print("0 upgraded, 0 newly installed, 0 to remove and 0 not upgraded.")
        return 0
    if not await _fetch(guest, process, new):
        return _FAILED
    await guest.clock.sleep(WORK_S)
    put_in_place(guest, new)
    if AGENT in new:
        process.print_error(f"{ubuntu.AGENT_UNIT} is a disabled or a static unit, not starting it.")
    return 0
