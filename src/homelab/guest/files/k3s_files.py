"""Finds the files that the k3s configuration references, and saves them for the VM's next OS.

homelab installs this program in each VM. Joins and backups import its `*_references` functions, so that all three
follow one rule. It needs Python 3.10 and PyYAML, which cloud-init and netplan bring to every Ubuntu cloud image.

    k3s_files.py save [ROOT]             write ARCHIVE, from this OS or from the one mounted at ROOT
    k3s_files.py select all|credentials  write SELECTION, the part of ARCHIVE that may be extracted on this OS
"""

# The emulator provides `os` to programs in a guest, but not `pathlib`.

from __future__ import annotations

import fnmatch
import io
import os
import posixpath
import re
import shlex
import stat
import sys
import tarfile
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import lru_cache
from typing import NamedTuple

import yaml

DATA = "/var/lib/homelab/data"
ARCHIVE = f"{DATA}/system.tar"
SELECTION = f"{DATA}/system-selection.tar"
CONFIG = "/etc/rancher/k3s/config.yaml"
REGISTRIES = "/etc/rancher/k3s/registries.yaml"
UNITS = ("/etc/systemd/system/k3s.service", "/etc/systemd/system/k3s-agent.service")
UNIT_FILES = ("/etc/systemd/system/k3s*", "/etc/systemd/system/k3s*.d/*")
INSTALLED_FILES = (
    *UNIT_FILES,
    *("/etc/systemd/system/multi-user.target.wants/k3s*", "/etc/default/k3s*", "/etc/sysconfig/k3s*"),
    *("/usr/local/bin/k3s-*", "/usr/local/bin/kubectl", "/usr/local/bin/crictl", "/usr/local/bin/ctr"),
    "/etc/ssh/ssh_host_*",
)
"""What the k3s installer creates outside the data disk, and the host keys that identify the VM."""
PRESERVED_ELSEWHERE = (
    *("/var/lib/rancher", "/var/lib/kubelet", "/var/lib/longhorn", "/etc/rancher"),
    *("/var/lib/homelab", "/usr/local/bin/k3s"),
)
GENERATED = (
    *("/dev", "/proc", "/run", "/sys", "/var/run", "/snap", "/etc/alternatives", "/etc/ssl/certs/ca-certificates.crt"),
    *("/etc/fstab", "/etc/group", "/etc/hostname", "/etc/hosts", "/etc/machine-id", "/etc/passwd", "/etc/shadow"),
)
"""Paths that each OS creates for itself, although no package lists them."""
IMAGE_MOUNTS = ("/", "/boot", "/boot/efi")
MAX_DEPTH = 3
"""A referenced file can reference another one, which can reference a third."""
MAX_LINKS = 40
MAX_CONFIG_BYTES = 1 << 20
MAX_FILE_BYTES = 256 << 20
CREDENTIALS_MARK = {"comment": "fstab"}
"""The pax header of the members that fstab needs. GNU tar ignores it."""

# --- the rule ---------------------------------------------------------------------------------------------------------

PATH_START = re.compile(r"(?:^|[=,\s])(?:unix://)?(?=/[^,:=\s])")
OUTPUT_SETTINGS = frozenset(
    {"l", "log", "o", "write-kubeconfig", "K3S_KUBECONFIG_OUTPUT"}
    | {"container-runtime-endpoint", "image-service-endpoint"}
)
"""Settings that name a file which k3s writes, or a socket."""
OUTPUT_ARGUMENT = re.compile(r"-*(?:[\w-]*log-(?:path|file|dir)|log|cert-dir)=")
REQUIRED = re.compile(r".*(?:file|config|conf|-ca)=(?:unix://)?/")
CREDENTIALS_OPTION = re.compile(r"(?:^|,)(?:cred|credentials|secretfile|IdentityFile)=(/[^,]+)")


class Reference(NamedTuple):
    """A possible reference to a file. Only paths that exist count.

    There are several `paths` if the text does not show where the path ends. k3s does not start without a file that
    `is_required`.
    """

    paths: tuple[str, ...]
    is_required: bool = False


def setting_references(name: str, value: object) -> Iterator[Reference]:
    """Yield the absolute paths in a k3s setting, or in the component arguments that it holds."""
    if name in OUTPUT_SETTINGS:
        return
    for text in map(str, value if isinstance(value, list) else [value]):
        if OUTPUT_ARGUMENT.match(text):
            continue
        for start in PATH_START.finditer(text):
            rest = text[start.end() :]
            paths = (re.split(end, rest)[0] for end in (r"[,&\n\0]", r"[,:=\s\0]", r"[\n\0]"))
            yield Reference(tuple(dict.fromkeys(paths)), bool(REQUIRED.match(f"{name}={text}")))


def document_references(file: str, text: str) -> Iterator[Reference]:
    """Yield every value in a YAML file that may be a path, either absolute or relative to that file."""
    for value in _strings(_parse_yaml(text), set()):
        path = value.removeprefix("unix://")
        if re.fullmatch(r"/[^\n\0]{2,1000}|[^\s:\0]{3,200}", path) and re.search("[./]", path):
            absolute = posixpath.normpath(posixpath.join(posixpath.dirname(file), path))
            yield Reference((absolute,), is_required=path != value)


def unit_settings(text: str) -> Iterator[tuple[str, str]]:
    """Yield the directives of a systemd unit, or the variables of an environment file, as names and values."""
    for line in text.replace("\\\n", " ").splitlines():
        name, sign, value = map(str.strip, line.partition("="))
        if not sign or name.startswith(("#", ";")):
            continue
        if name.startswith("Exec"):
            yield from _command_settings(_split(value.lstrip("-+!:@")))
        elif name == "Environment":
            yield from ((word.partition("=")[0], word.partition("=")[2]) for word in _split(value))
        else:
            yield name, value.lstrip("-").strip("\"'")


@lru_cache(maxsize=1024)
def is_generated(path: str) -> bool:
    """Return whether each OS creates this path for itself, so that it must not be copied from another one."""
    return _is_below(path, GENERATED)


def package_spellings(path: str) -> set[str]:
    """Return the names under which dpkg may list a path, since /bin, /sbin and /lib are links into /usr."""
    short = re.sub(r"^/usr(?=/(s?bin|lib\w*)/)", "", path)
    return {short, re.sub(r"^(?=/(s?bin|lib\w*)/)", "/usr", short)}


def _command_settings(words: list[str]) -> Iterator[tuple[str, str]]:
    flag = ""
    for word in words:
        if flag.endswith("-arg") or not word.startswith("-"):
            yield flag, word
            flag = ""
        else:
            flag, sign, value = word.lstrip("-").partition("=")
            if sign:
                yield flag, value
                flag = ""


def _split(text: str) -> list[str]:
    try:
        return shlex.split(text)
    except ValueError:
        return text.split()


def _parse_yaml(text: str) -> list[object]:
    try:
        return list(yaml.safe_load_all(text))
    except (yaml.YAMLError, ValueError, RecursionError):
        return []


def _strings(data: object, visited: set[int]) -> Iterator[str]:
    if isinstance(data, str):
        yield data
    elif isinstance(data, dict | list) and id(data) not in visited:  # YAML aliases can form cycles
        visited.add(id(data))
        for item in data.values() if isinstance(data, dict) else data:
            yield from _strings(item, visited)


def _config_settings(text: str) -> Iterator[tuple[str, object]]:
    """Yield the settings of a k3s config file. After a syntax error, each line that is valid by itself still counts."""
    documents = _parse_yaml(text) or [one for line in text.splitlines() for one in _parse_yaml(line)]
    for document in documents:
        if isinstance(document, dict):
            yield from ((str(name).removesuffix("+"), value) for name, value in document.items())
        elif isinstance(document, list):
            yield "", document


def _is_below(path: str, directories: Iterable[str]) -> bool:
    return any(f"{path}/".startswith(f"{directory}/") for directory in directories)


def _unescape(field: str) -> str:
    return re.sub(r"\\([0-7]{3})", lambda code: chr(int(code[1], 8)), field)


# --- an OS disk -------------------------------------------------------------------------------------------------------


class Disk:
    """The files of the OS at `root`, by the paths that they have in that OS.

    The user's own mounts are never accessed, because a share that is down would block the start of k3s.
    """

    def __init__(self, root: str) -> None:
        self.root = root.rstrip("/")
        self.mounts: dict[str, str] = {}
        self.credentials: list[str] = []
        self._directories: dict[str, os.stat_result] = {}
        for fields in map(str.split, self.text("/etc/fstab").splitlines()):
            if len(fields) < 3 or fields[0].startswith("#"):
                continue
            mount_point = posixpath.normpath(_unescape(fields[1]))
            if mount_point.startswith("/") and mount_point not in IMAGE_MOUNTS:
                self.mounts[mount_point] = _unescape(fields[0])
            self.credentials += map(_unescape, CREDENTIALS_OPTION.findall("".join(fields[3:4])))

    def locate(self, path: str) -> str:
        """Return where a path without links can be read now. Raises FileNotFoundError if it is on another disk."""
        mount_point = max((one for one in self.mounts if _is_below(path, [one])), key=len, default="")
        if not mount_point:
            return self.root + path
        if not self.mounts[mount_point].startswith(f"{DATA}/"):
            raise FileNotFoundError(path)
        return self.mounts[mount_point] + path.removeprefix(mount_point)

    def status(self, path: str) -> os.stat_result | None:
        """Return the status of a path without following it, or None if there is no such file."""
        if path in self._directories:  # most paths have the same few parents
            return self._directories[path]
        try:
            status = os.lstat(self.locate(path))
        except OSError as error:
            if error.errno == 5:  # EIO: the file may well exist
                raise
            return None
        if stat.S_ISDIR(status.st_mode):
            self._directories[path] = status
        return status

    def trace(self, path: str) -> list[str]:
        """Return the directories and links that lead to a path, and lastly the file itself. Empty if it is missing.

        The list ends early at a generated path or at another disk.
        """
        steps: list[str] = []
        current = "/"
        links = 0
        remaining = path.split("/")
        while remaining:
            step = posixpath.normpath(posixpath.join(current, remaining.pop(0)))
            status = None if is_generated(step) else self.status(step)
            if status is None:
                is_elsewhere = is_generated(step) or _is_below(step, self.mounts)
                return [*steps, step] if is_elsewhere and links else []
            steps.append(step)
            if not stat.S_ISLNK(status.st_mode):
                current = step
                continue
            links += 1
            target = os.readlink(self.locate(step))
            if links > MAX_LINKS or target.startswith("/etc/alternatives/"):
                return []
            current = "/" if target.startswith("/") else current
            remaining = [*target.split("/"), *remaining]
        return steps

    def text(self, path: str) -> str:
        """Return the text of a configuration file; empty if it is missing, too large or not a regular file."""
        steps = [path] if path == "/etc/fstab" else self.trace(path)
        status = self.status(steps[-1]) if steps else None
        if status is None or not stat.S_ISREG(status.st_mode) or status.st_size > MAX_CONFIG_BYTES:
            return ""
        return os.fsdecode(_read(self.locate(steps[-1])))

    def glob(self, *patterns: str) -> list[str]:
        found = []
        for pattern in patterns:
            directory, name = posixpath.split(pattern)
            for parent in self.glob(directory) if "*" in directory else [directory]:
                found += [f"{parent}/{one}" for one in fnmatch.filter(self.names(parent), name)]
        return found

    def names(self, directory: str) -> list[str]:
        steps = self.trace(directory)
        status = self.status(steps[-1]) if steps else None
        return sorted(os.listdir(self.locate(steps[-1]))) if status and stat.S_ISDIR(status.st_mode) else []

    def portable(self, paths: Iterable[str]) -> set[str]:
        """Return those paths that may be copied between OS disks."""
        excluded = (*PRESERVED_ELSEWHERE, *GENERATED, *self.mounts)
        owned: set[str] = set()
        for name in fnmatch.filter(self.names("/var/lib/dpkg/info"), "*.list"):
            with suppress(FileNotFoundError):  # dpkg may be running
                owned.update(os.fsdecode(_read(f"{self.root}/var/lib/dpkg/info/{name}")).splitlines())
        candidates = (path for path in paths if path != "/" and not _is_below(path, excluded))
        return {path for path in candidates if owned.isdisjoint(package_spellings(path))}

    def account_names(self, file: str) -> dict[str, str]:
        """Return the names in /etc/passwd or /etc/group by their numbers."""
        content = _read(self.root + file) if self.status(file) else b""
        rows = (line.split(":") for line in os.fsdecode(content).splitlines())
        return {row[2]: row[0] for row in rows if len(row) > 2}


def referenced_paths(disk: Disk) -> set[str]:
    """Return the paths that k3s' units, environment files, config files and registries.yaml may reference."""
    settings: list[tuple[str, object]] = []
    for file in disk.glob(*UNIT_FILES):
        unit = "k3s-agent" if "/k3s-agent" in file else "k3s"
        settings += unit_settings(re.sub("%[Np]", unit, disk.text(file)))
    for file in _values(settings, "EnvironmentFile"):
        settings += unit_settings(disk.text(file))
    found = set()
    for config in (CONFIG, *_values(settings, "c", "config", "K3S_CONFIG_FILE")):
        drop_ins = [f"{config}.d/{name}" for name in disk.names(f"{config}.d") if name.endswith((".yaml", ".yml"))]
        for file in (config, *drop_ins):
            found.add(file)
            settings += _config_settings(disk.text(file))
    references = [Reference((REGISTRIES,)), *(one for setting in settings for one in setting_references(*setting))]
    for _ in range(MAX_DEPTH):
        paths = {path for reference in references for path in reference.paths} - found
        found |= paths
        references = [one for path in paths for one in document_references(path, disk.text(path))]
    return found


def _values(settings: Iterable[tuple[str, object]], *names: str) -> list[str]:
    return [str(value) for name, value in settings if name in names and str(value).startswith("/")]


def _read(path: str) -> bytes:
    with open(path, "rb") as stream:
        return stream.read()


# --- the archive ------------------------------------------------------------------------------------------------------

Members = dict[str, tuple[tarfile.TarInfo, bytes]]


def collect(disk: Disk) -> Members:
    """Return the files to restore on the next OS, with the directories and links that lead to them."""
    credentials = {step for path in disk.credentials for step in disk.trace(path)}
    wanted = {step for path in (*disk.glob(*INSTALLED_FILES), *referenced_paths(disk)) for step in disk.trace(path)}
    users = disk.account_names("/etc/passwd")
    groups = disk.account_names("/etc/group")
    members: Members = {}
    for path in disk.portable({*wanted, *credentials, *disk.glob(*INSTALLED_FILES)}):
        status = disk.status(path)
        if status is None or status.st_size > MAX_FILE_BYTES:
            continue
        info = tarfile.TarInfo(path)
        content = b""
        if stat.S_ISREG(status.st_mode):
            content = _read(disk.locate(path))
        elif stat.S_ISDIR(status.st_mode):
            info.type = tarfile.DIRTYPE
        elif stat.S_ISLNK(status.st_mode):
            info.type = tarfile.SYMTYPE
            info.linkname = os.readlink(disk.locate(path))
        else:
            continue
        info.size = len(content)
        info.mode = stat.S_IMODE(status.st_mode)
        info.mtime = int(status.st_mtime)
        info.uid = status.st_uid
        info.gid = status.st_gid
        info.uname = users.get(str(status.st_uid), "")
        info.gname = groups.get(str(status.st_gid), "")
        info.pax_headers = CREDENTIALS_MARK if path in credentials else {}
        members[path] = (info, content)
    return members


def save(disk: Disk) -> None:
    """Write the archive, unless k3s last ran on another OS, whose files are then the current ones."""
    data_id = f"{DATA}/system-id"
    if os.path.exists(data_id) and os.fsdecode(_read(data_id)) != disk.text("/var/lib/homelab/system-id"):
        return
    members = collect(disk)
    if not any(unit in members for unit in UNITS):  # a rebuild can then repair a unit that was deleted by mistake
        with suppress(tarfile.TarError):
            members = read_archive(ARCHIVE) | members
    write_archive(ARCHIVE, members)


def select(disk: Disk, *, only_credentials: bool) -> None:
    """Write the members that may be extracted on this OS. Archives of earlier versions also hold files of packages.

    Existing directories keep their modes, since a wrong mode on a home directory prevents SSH logins.
    """
    members = read_archive(ARCHIVE)
    selected: Members = {}
    for path in disk.portable(members):
        info, _ = members[path]
        if only_credentials and info.pax_headers.get("comment") != CREDENTIALS_MARK["comment"]:
            continue
        if not os.path.isdir(disk.root + path):
            selected[path] = members[path]
    write_archive(SELECTION, selected)


def read_archive(path: str) -> Members:
    """Return the members by name; none if there is no archive. Hard links become files of their own."""
    if not os.path.exists(path):
        return {}
    members: Members = {}
    with tarfile.open(fileobj=io.BytesIO(_read(path))) as archive:
        for info in archive.getmembers():
            stream = archive.extractfile(info) if info.isreg() or info.islnk() else None
            content = stream.read() if stream else b""
            if info.islnk():
                info.type = tarfile.REGTYPE
                info.linkname = ""
                info.size = len(content)
            members[posixpath.normpath(info.name)] = (info, content)
    return members


def write_archive(path: str, members: Members) -> None:
    """Replace the archive atomically, unless it is up to date."""
    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w", format=tarfile.PAX_FORMAT) as archive:
        for name in sorted(members):
            info, content = members[name]
            archive.addfile(info, io.BytesIO(content))
    if os.path.exists(path) and _read(path) == packed.getvalue():
        return
    try:
        with open(f"{path}.new", "wb") as stream:
            stream.write(packed.getvalue())
    except OSError:
        if os.path.exists(f"{path}.new"):  # a partial file would stay on a disk that is already full
            os.remove(f"{path}.new")
        raise
    os.replace(f"{path}.new", path)


def main(arguments: list[str]) -> None:
    os.umask(0o077)
    match arguments:
        case ["save"]:
            save(Disk("/"))
        case ["save", root]:
            save(Disk(root))
        case ["select", "all" | "credentials" as part]:
            select(Disk("/"), only_credentials=part == "credentials")
        case _:
            sys.exit("usage: k3s_files.py save [ROOT] | select all|credentials")


if __name__ == "__main__":
    try:
        main(sys.argv[1:])
    except OSError as failure:
        sys.exit(f"cannot copy the files that k3s needs: {failure}")
