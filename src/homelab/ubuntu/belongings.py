"""Finds what people have put on the system disk of a VM, which a fresh system would lack.

Ubuntu's image is built on one day, and what is older than that came with it. Logs of apt do not reach back far enough:
they are deleted after a year.
"""

from __future__ import annotations

import posixpath
import re
from collections.abc import Collection, Iterable, Iterator, Sequence
from math import inf
from typing import NamedTuple

from homelab.errors import Misunderstood, Refused
from homelab.model import KnownImage
from homelab.remote.ssh import Result, Shell, run_all

TIMEOUT_S = 300
"""Enough to look through a million files."""
BUILD_S = 3600
"""How long the build of an image takes, from the file system to the last file."""
LONGEST_LIST = 6

UNITS = "/etc/systemd/system"
CRONTABS = "/var/spool/cron/crontabs"
CRON_FOLDERS = tuple(f"/etc/cron.{when}" for when in ("d", "hourly", "daily", "weekly", "monthly"))
SETTINGS = ("/etc/sysctl.d", "/etc/modules-load.d", "/etc/modprobe.d", "/etc/netplan", "/etc/ssh/sshd_config.d")
OF_IMAGE = ("cloudimg", "cloud-init", "homelab")
"""In the names of settings that belong to the image, cloud-init or homelab, and to no package."""
SNAPS, SNAPS_OF_IMAGE = "/var/lib/snapd/snaps", "/var/lib/snapd/seed/snaps"
SNAPS_FOR_OTHERS = re.compile(r"snapd|bare|core\d*")
COUNTED = {
    "/var/lib/docker/containers": "containers of docker",
    "/var/lib/docker/volumes": "volumes of docker",
    "/var/lib/containers/storage/overlay-containers": "containers of podman",
    "/var/lib/containers/storage/volumes": "volumes of podman",
}
"""Folders with a folder for each."""
LISTED = (UNITS, CRONTABS, *CRON_FOLDERS, *SETTINGS, SNAPS, SNAPS_OF_IMAGE, *COUNTED)
OF_HOMELAB = "homelab-belongings"
NOT_THEIR_UNITS = ("k3s", OF_HOMELAB, "snap-", "snap.")

SYSTEM_FOLDERS = frozenset(
    {"bin", "boot", "dev", "etc", "home", "lib", "lib32", "lib64", "libx32", "lost+found", "proc", "run", "sbin"}
    | {"bin.usr-is-merged", "lib.usr-is-merged", "sbin.usr-is-merged", "snap", "sys", "tmp", "usr", "var"}
)
"""Those at the top that are Ubuntu's own. In all others, and in homes, only people put files."""
MORE_FOLDERS = ("/usr/local", "/var/www")
NOT_THEIR_FILES = ("/home/*/.*", "/root/.*", "/usr/local/bin/k3s*", "/usr/local/bin/.*", "/opt/cni/*")
"""What shells, k3s, homelab and the network of pods write there."""

MOUNTS_OF_IMAGE = frozenset({"/", "/boot", "/boot/efi"})
DOCS = "/usr/share/doc"
"""Ubuntu's packages have a folder each there, which updates leave in place: it is as old as the first installation.

Some packages from elsewhere have none.
"""
BIRTHS = "%W %n %w"
MISSING = re.compile(r"No such file or directory|no path found matching pattern")


class Entry(NamedTuple):
    """A file (`f`), folder (`d`) or link (`l`), with the Unix time of the last change to it or to its mode."""

    changed_at: float
    kind: str
    path: str


def on_system_disk(shell: Shell, image: KnownImage | None, packages: Collection[str]) -> tuple[str, ...]:
    """What people have put there, as phrases such as `packages docker.io, htop`. Raises HomelabError if it is unknown.

    `image` is that of the VM's system; `packages` are those that homelab installs itself.
    """
    root = _Root(shell)
    fstab, manual, top, listed, born = root.outputs(
        ["cat", "/etc/fstab"],
        ["apt-mark", "showmanual"],
        ["find", "/", "/home", "-mindepth", "1", "-maxdepth", "1", "-type", "d", "-printf", r"%p\0"],
        ["find", *LISTED, "-mindepth", "1", "-maxdepth", "2", "-printf", r"%C@ %y %p\0"],
        ["stat", "-c", BIRTHS, "/"],
    )
    built_at = image.published_at if image else None
    if built_at is None:
        built_at = root.births(born)["/"] + BUILD_S
    entries = newer(entries_in(listed), built_at)
    folders = searched_folders(top.split("\0"))
    docs = [f"{DOCS}/{name}" for name in without_homelabs(manual.split(), packages)]
    to_ask = [entry.path for entry in entries if entry.path.startswith((*CRON_FOLDERS, *SETTINGS, UNITS))]
    births, *found = root.outputs(
        ["stat", "-L", "-c", BIRTHS, DOCS, *docs], *(searching(folder, built_at) for folder in folders)
    )
    made_at = root.births(births)
    owned = "".join(root.outputs(["dpkg-query", "-S", *to_ask])) if to_ask else ""
    return (
        *_phrase("packages", [posixpath.basename(path) for path in docs if made_at.get(path, inf) > built_at]),
        *_phrase("mounts", mounts_in(fstab)),
        *phrases(entries, owners_in(owned)),
        *_phrase("files in", [folder for folder, file in zip(folders, found, strict=True) if file]),
    )


class _Root(NamedTuple):
    """Runs commands in a VM as root."""

    shell: Shell

    def run(self, command: Sequence[str]) -> Result:
        return self.shell.run(["sudo", "-n", "env", "LC_ALL=C", *command], timeout_s=TIMEOUT_S)

    def outputs(self, *commands: Sequence[str]) -> list[str]:
        """What commands print that only look; a file that is missing is no error. Raises HomelabError."""
        results = run_all(self, commands)
        for command, result in zip(commands, results, strict=True):
            said = [line for line in result.stderr.splitlines() if line.startswith(f"{command[0]}: ")]
            if result.exit_code and not (said and all(map(MISSING.search, said))):
                why = result.stderr.strip()[-300:] or f"{command[0]}: exit code {result.exit_code}"
                raise Refused(self._unknown, why, self._cure, status=result.exit_code)
        return [result.stdout for result in results]

    def births(self, text: str) -> dict[str, float]:
        """When files were made, by path. Raises Misunderstood if that is unknown."""
        found = births_in(text)
        if not found:
            why = f"its file system does not say when files were made: {text[:80]!r}"
            raise Misunderstood(self._unknown, why, self._cure)
        return found

    @property
    def _unknown(self) -> str:
        return f"{self.shell.where}: what people have put on its system disk is unknown"

    @property
    def _cure(self) -> str:
        return f"look at it: {self.shell.login} 'df -hT /; sudo dmesg | tail'; then run again"


# --- reading what the commands print ----------------------------------------------------------------------------------


def births_in(text: str) -> dict[str, float]:
    """What stat prints with BIRTHS, by path; empty if the file system does not know it.

    It knows it if there is a date. Files that were copied into an image before any system ran may be from 1970.
    """
    rows = [line.split(" ", 2) for line in text.splitlines()]
    return {path: float(born) for born, path, _ in rows} if all(date != "-" for *_, date in rows) else {}


def entries_in(text: str) -> list[Entry]:
    """What find prints with `-printf '%C@ %y %p\\0'`."""
    rows = (row.split(" ", 2) for row in text.split("\0") if row)
    return [Entry(float(changed), kind, path) for changed, kind, path in rows]


def newer(entries: Iterable[Entry], built_at: float) -> list[Entry]:
    """Those that did not come with the image, whose snaps snapd replaces by newer files."""
    entries = list(entries)
    of_image = {_snap(entry.path) for entry in entries if entry.path.startswith(f"{SNAPS_OF_IMAGE}/")}
    return [
        entry
        for entry in entries
        if entry.changed_at > built_at
        and not (posixpath.dirname(entry.path) == SNAPS and _snap(entry.path) in of_image)
    ]


def owners_in(text: str) -> frozenset[str]:
    """The paths that packages own, as `dpkg-query -S` prints them after their packages."""
    return frozenset(line.partition(": ")[2] for line in text.splitlines())


def without_homelabs(manual: Iterable[str], packages: Collection[str]) -> list[str]:
    """Packages that somebody has asked for, without those of homelab, which may have a version."""
    own = {package.partition("=")[0] for package in packages}
    names = (name.partition(":")[0] for name in manual)
    return sorted({name for name in names if name not in own})


def mounts_in(fstab: str) -> list[str]:
    """What is mounted by people's lines in /etc/fstab; for swap, just that."""
    lines = (line.split() for line in fstab.splitlines() if not line.lstrip().startswith("#"))
    found = []
    for source, point, kind, *options in (fields for fields in lines if len(fields) > 2):
        is_ours = any(path.startswith("/var/lib/homelab/") for path in (source, point))
        is_of_cloud_init = any("comment=cloudconfig" in option for option in options)
        if not (point in MOUNTS_OF_IMAGE or is_ours or is_of_cloud_init):
            found.append(re.sub(r"\\([0-7]{3})", _character, point) if point.startswith("/") else kind)
    return found


def _character(octal: re.Match[str]) -> str:
    return chr(int(octal[1], 8))


def searched_folders(folders: Iterable[str]) -> list[str]:
    """Where people put files, of the folders in / and /home."""
    theirs = (path for path in folders if path and path.removeprefix("/") not in SYSTEM_FOLDERS)
    return sorted({*theirs, *MORE_FOLDERS})


def searching(folder: str, built_at: float) -> list[str]:
    """The command that prints one file of a folder which is newer than the image, or nothing."""
    exceptions = [word for pattern in NOT_THEIR_FILES for word in ("!", "-path", pattern)]
    newer_file = ["-type", "f", "-newerct", f"@{built_at:.0f}"]
    return ["find", folder, "-xdev", *newer_file, *exceptions, "-print0", "-quit"]


# --- phrases ----------------------------------------------------------------------------------------------------------


def phrases(entries: Sequence[Entry], owned: Collection[str]) -> tuple[str, ...]:
    """What newer files in the folders LISTED mean, unless packages own them."""
    named: dict[str, list[str]] = {}
    for entry in entries:
        for what, name in () if entry.path in owned else _meaning(entry):
            named.setdefault(what, []).append(name)
    counts = {what: len(named.pop(what)) for what in COUNTED.values() if what in named}
    return (
        *(f"{what} ({count})" for what, count in counts.items()),
        *(phrase for what, names in named.items() for phrase in _phrase(what, names)),
    )


def _meaning(entry: Entry) -> Iterator[tuple[str, str]]:
    """Of what kind it is, and its name; nothing if people have not made it."""
    folder, name = posixpath.split(entry.path)
    if entry.kind == "d":
        if folder in COUNTED:
            yield COUNTED[folder], name
    elif entry.kind != "f":
        return
    elif folder == CRONTABS:
        yield "cron jobs of", name
    elif folder in CRON_FOLDERS and not name.startswith(OF_HOMELAB):
        yield "cron jobs in", entry.path
    elif folder in SETTINGS and not any(word in name for word in OF_IMAGE):
        yield "settings in", entry.path
    elif folder == SNAPS and not SNAPS_FOR_OTHERS.fullmatch(_snap(name)):
        yield "snaps", _snap(name)
    elif entry.path.startswith(f"{UNITS}/") and not name.startswith("."):
        unit = entry.path.removeprefix(f"{UNITS}/").partition("/")[0].removesuffix(".d")
        if not unit.startswith(NOT_THEIR_UNITS):
            yield "services", unit


def _snap(path: str) -> str:
    """`lxd` for a file lxd_31333.snap."""
    return posixpath.basename(path).rpartition("_")[0]


def _phrase(what: str, names: Iterable[str]) -> list[str]:
    """`what` with its names, a long list cut; nothing if there are none."""
    shown = [name if name.isprintable() else name.encode("unicode_escape").decode() for name in sorted(set(names))]
    more = len(shown) - LONGEST_LIST
    if more > 1:
        return [f"{what} {', '.join(shown[:LONGEST_LIST])} and {more} more"]
    return [f"{what} {', '.join(shown)}"] if shown else []
