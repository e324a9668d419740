"""The parts of Python's standard library that reach the operating system, backed by an emulated guest.

Only what the programs that are sent to guests need is provided. Anything else raises AttributeError or ImportError.
"""

from __future__ import annotations

import io
import os
import posixpath
import socket
import stat
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from types import SimpleNamespace
from typing import IO, TYPE_CHECKING, Any

import yaml

from pvelab.guest import cached_yaml
from pvelab.guest.keepalived import VRRP_PROTOCOL, open_vrrp_socket
from pvelab.guest.pod_network import IcmpSocket
from pvelab.network.machines import UsageError
from pvelab.shell.command_line import run_argv

if TYPE_CHECKING:
    from pvelab.guest.machine import GuestMachine
    from pvelab.network.machines import Process

_PURE_PATH_FUNCTIONS = ("basename", "dirname", "isabs", "join", "normpath", "split", "splitext")
_PURE_SOCKET_NAMES = (
    "AF_INET",
    "SOCK_RAW",
    "IPPROTO_ICMP",
    "IPPROTO_IP",
    "IP_ADD_MEMBERSHIP",
    "inet_aton",
    "inet_ntoa",
)
_BLOCK_BYTES = 512
_DIRECTORY_BYTES = 4096


class _WrittenFile(io.BytesIO):
    """A file that is open for writing. Its content reaches the guest's disk when it is closed."""

    def __init__(self, system: System, path: str) -> None:
        super().__init__()
        self._system = system
        self.name = path
        system.files.write(path, b"", system.process.user, mode=0o666 & ~system.mask)

    def close(self) -> None:
        if not self.closed:
            content = self.getvalue()
            super().close()
            self._system.files.write(self.name, content, self._system.process.user)


class System:
    """The system calls of one Python process in a guest."""

    def __init__(self, guest: GuestMachine, process: Process) -> None:
        self.guest = guest
        self.process = process
        self.files = guest.files
        self.mask = 0o022

    def modules(self) -> dict[str, SimpleNamespace]:
        """Return the emulated modules by name."""
        path = SimpleNamespace(
            **{name: getattr(posixpath, name) for name in _PURE_PATH_FUNCTIONS},
            exists=lambda name: self.files.exists(self.process.path(name)),
            isdir=lambda name: self.files.is_folder(self.process.path(name)),
            isfile=lambda name: self.files.is_file(self.process.path(name)),
            realpath=self.realpath,
        )
        os_module = SimpleNamespace(
            path=path,
            fsdecode=os.fsdecode,
            fsencode=os.fsencode,
            stat_result=os.stat_result,
            chmod=lambda name, mode: self.files.change(self.process.path(name), self.process.user, mode=mode),
            listdir=lambda name: self.files.names(self.process.path(name), self.process.user),
            remove=lambda name: self.files.remove(self.process.path(name), self.process.user),
            lstat=lambda name: self.stat(name, follow=False),
            stat=self.stat,
            chown=self.chown,
            makedirs=self.makedirs,
            symlink=lambda target, name: self.files.make_link(self.process.path(name), target, self.process.user),
            utime=lambda name, times: self.files.change(self.process.path(name), self.process.user, modified=times[1]),
            readlink=self.readlink,
            replace=self.replace,
            statvfs=self.statvfs,
            umask=self.umask,
        )
        return {
            "os": os_module,
            "posixpath": path,
            "socket": SimpleNamespace(
                socket=self.open_socket, **{name: getattr(socket, name) for name in _PURE_SOCKET_NAMES}
            ),
            "subprocess": SimpleNamespace(run=self.run),
            "time": SimpleNamespace(time=self.guest.now),
            "yaml": SimpleNamespace(safe_load_all=cached_yaml.safe_load_all, YAMLError=yaml.YAMLError),
        }

    def open(self, name: str, mode: str = "r", encoding: str = "utf-8", errors: str = "strict") -> IO[Any]:
        """Open a file for reading or writing, as text or bytes."""
        path = self.process.path(name)
        stream: io.BytesIO
        if mode in ("r", "rb"):
            stream = io.BytesIO(self.files.read(path, self.process.user))
        elif mode in ("w", "wb"):
            stream = _WrittenFile(self, path)
        else:
            raise UsageError(f"the file mode {mode!r} is not emulated")
        return stream if "b" in mode else io.TextIOWrapper(stream, encoding, errors)

    def open_socket(self, family: int, kind: int, protocol: int) -> IcmpSocket | SimpleNamespace:
        """Open a raw socket, which only root may."""
        if (family, kind) != (socket.AF_INET, socket.SOCK_RAW) or protocol not in (socket.IPPROTO_ICMP, VRRP_PROTOCOL):
            raise UsageError("only raw IPv4 sockets for ICMP and VRRP are emulated")
        if self.process.user != "root":
            raise PermissionError(1, os.strerror(1))
        return open_vrrp_socket(self.guest) if protocol == VRRP_PROTOCOL else IcmpSocket(self.guest)

    def stat(self, name: str, *, follow: bool = True) -> SimpleNamespace:
        """Return the status of a file. Each emulated file system has its own device number."""
        path = self.process.path(name)
        entry = self.files.entry(path, self.process.user, follow=follow)
        is_link = entry.target != ""
        kind = stat.S_IFLNK if is_link else stat.S_IFDIR if entry.is_folder else stat.S_IFREG
        size = entry.content.size_bytes if entry.content else len(entry.target) or _DIRECTORY_BYTES
        allocated = entry.content.allocated_bytes if entry.content else size
        account = self.guest.accounts.get(entry.owner)
        file_system, _ = self.files.holder(posixpath.dirname(path) if is_link else path)
        return SimpleNamespace(
            st_mode=kind | entry.mode,
            st_size=size,
            st_blocks=-(-allocated // _BLOCK_BYTES),
            st_dev=id(file_system),
            st_uid=account.uid if account else 0,
            st_gid=account.uid if account else 0,
            st_mtime=entry.modified,
            st_ctime=entry.changed,
        )

    def statvfs(self, name: str) -> SimpleNamespace:
        usage = self.files.usage(self.process.path(name))
        free = usage.available_bytes
        return SimpleNamespace(f_frsize=1, f_blocks=usage.total_bytes, f_bfree=free, f_bavail=free)

    def chown(self, name: str, uid: int, _gid: int) -> None:
        """Set the owner. An emulated file always has its owner's group."""
        owner = next((login for login, account in self.guest.accounts.items() if account.uid == uid), "root")
        self.files.change(self.process.path(name), self.process.user, owner=owner)

    def makedirs(self, name: str, mode: int = 0o777, exist_ok: bool = False) -> None:
        path = self.process.path(name)
        self.files.make_folder(posixpath.dirname(path), self.process.user, parents=True)
        self.files.make_folder(path, self.process.user, mode=mode & ~self.mask, parents=exist_ok)

    def readlink(self, name: str) -> str:
        target = self.files.entry(self.process.path(name), self.process.user, follow=False).target
        if not target:
            raise OSError(22, os.strerror(22), name)
        return target

    def realpath(self, name: str) -> str:
        path = self.process.path(name)
        try:
            return self.files.resolved(path)
        except OSError:
            directory, base = posixpath.split(posixpath.normpath(path))
            return posixpath.join(self.realpath(directory), base)

    def replace(self, old: str, new: str) -> None:
        self.files.rename(self.process.path(old), self.process.path(new), self.process.user)

    def umask(self, mask: int) -> int:
        previous = self.mask
        self.mask = mask
        return previous

    def run(self, argv: Sequence[str], *, capture_output: bool, check: bool) -> subprocess.CompletedProcess[bytes]:
        """Run a command that takes no emulated time, since the Python program cannot be suspended."""
        if not capture_output or check:
            raise UsageError("only subprocess.run(..., capture_output=True, check=False) is emulated")
        command = run_argv(self.guest, self.process.user, argv)
        try:
            command.send(None)
        except StopIteration as end:
            return subprocess.CompletedProcess(argv, end.value.exit_code, end.value.out, end.value.err)
        command.close()
        raise UsageError(f"{argv[0]} takes time, which is not emulated for a subprocess of Python")

    @contextmanager
    def standard_streams(self, stdin: bytes) -> Iterator[dict[str, IO[str]]]:
        """Provide stdin, stdout and stderr, and pass the output on to the process at the end."""
        out = io.BytesIO()
        err = io.BytesIO()
        streams: dict[str, IO[str]] = {
            "stdin": io.TextIOWrapper(io.BytesIO(stdin), "utf-8", "surrogateescape"),
            "stdout": io.TextIOWrapper(out, "utf-8", "surrogateescape", write_through=True),
            "stderr": io.TextIOWrapper(err, "utf-8", "backslashreplace", write_through=True),
        }
        try:
            yield streams
        finally:
            self.process.out += out.getvalue()
            self.process.err += err.getvalue()
