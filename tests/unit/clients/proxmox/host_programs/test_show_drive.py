"""The program that shows a drive, with a socket in place of /dev/fuse. tests/real has the real kernel."""

import ast
import ctypes
import ctypes.util
import errno
import io
import os
import random
import runpy
import shutil
import socket
import struct
import subprocess
import sys
from collections import Counter
from pathlib import Path
from unittest.mock import Mock

import pytest

from homelab.clients.proxmox.host_programs import fuse_file, show_drive, source
from homelab.clients.proxmox.host_programs.fuse_file import FuseFile
from homelab.clients.proxmox.host_programs.overlay import Overlay
from homelab.clients.proxmox.host_programs.saved_drive import SavedDrive
from homelab.clients.proxmox.host_programs.write_archive import write_archive
from support.vma_streams import format_stream, list_clusters

pytestmark = pytest.mark.skipif(
    not (sys.platform == "linux" and ctypes.util.find_library("zstd") and shutil.which("setpriv")),
    reason="it needs Linux, libzstd and setpriv",
)

DISK = random.Random(0).randbytes(1 << 18)
GETATTR, OPEN, READ, WRITE, INIT = 3, 14, 15, 16, 26


@pytest.fixture
def archive(tmp_path):
    stream = b"".join(format_stream(list_clusters(1, io.BytesIO(DISK)), sizes={"scsi0": len(DISK)}))
    write_archive(io.BytesIO(stream), "folder", str(tmp_path / "archive"), 1 << 30)
    return tmp_path / "archive"


@pytest.fixture
def sockets():
    """The kernel's end, and the program's."""
    kernel, program = socket.socketpair(type=socket.SOCK_SEQPACKET)
    program.setblocking(False)
    with kernel, program:
        yield kernel, program


def format_request(operation, offset=0, size=0, data=b""):
    return struct.pack("<IIQ24x8xQI20x", 80 + len(data), operation, 7, offset, size) + data


@pytest.fixture
def ask(archive, sockets):
    kernel, program = sockets

    def send(*request):
        kernel.send(format_request(*request))
        file.answer_next()
        reply = kernel.recv(1 << 17)
        size, error, request_id = struct.unpack_from("<IiQ", reply)
        assert (size, request_id) == (len(reply), 7)
        return error or reply[16:]

    with archive.open("rb") as opened:
        file = FuseFile(program.fileno(), Overlay(SavedDrive(opened.fileno(), "scsi0")))
        yield send


def test_kernel_learns_the_size_and_reads_what_it_has_written(ask):
    assert (len(ask(INIT)), struct.unpack_from("<II", ask(INIT))) == (64, (7, 31))
    assert (len(ask(GETATTR)), struct.unpack_from("<24xQ", ask(GETATTR))) == (104, (len(DISK),))
    assert ask(WRITE, 5000, 3, b"new") == struct.pack("<I4x", 3)
    assert ask(READ, 4096, 4096) == DISK[4096:5000] + b"new" + DISK[5003:8192]
    assert (ask(READ, len(DISK), 4096), ask(OPEN)) == (b"", -errno.ENOSYS)


def run(monkeypatch, sockets, archive, *command):
    monkeypatch.setattr(fuse_file, "mount_privately", lambda _: os.dup(sockets[1].fileno()))
    monkeypatch.setattr(sys, "argv", ["-c", str(archive), "scsi0", *command])
    with pytest.raises(SystemExit) as ended:
        runpy.run_path(show_drive.__file__, run_name="__main__")
    return ended.value.code


@pytest.mark.parametrize(("line", "exit_code"), [("true", 0), ("exit 32", 32), ("kill $$", 143)])
def test_exit_code_is_the_commands(monkeypatch, sockets, archive, line, exit_code):
    assert run(monkeypatch, sockets, archive, "sh", "-c", line) == exit_code


def test_damage_ends_the_command_before_it_gets_an_answer(monkeypatch, capsys, sockets, archive):
    content = bytearray(archive.read_bytes())
    content[5000] ^= 1
    archive.write_bytes(content)
    sockets[0].send(format_request(READ, 0, 4096))

    assert run(monkeypatch, sockets, archive, "sleep", "3600") == show_drive.UNREADABLE

    assert capsys.readouterr().err == "it is damaged at byte 4096\n"
    with pytest.raises(BlockingIOError):
        sockets[0].recv(99, socket.MSG_DONTWAIT)


def test_missing_archive_runs_nothing(monkeypatch, capsys, sockets, tmp_path):
    assert run(monkeypatch, sockets, tmp_path / "gone", "touch", str(tmp_path / "ran")) == show_drive.UNREADABLE
    assert (capsys.readouterr().err, list(tmp_path.iterdir())) == ("No such file or directory\n", [])


@pytest.mark.parametrize("can_unshare", [True, False])
def test_nothing_is_mounted_outside_a_private_namespace(monkeypatch, tmp_path, can_unshare):
    libc, open_file = Mock(spec=["prctl", "unshare", "mount"]), os.open
    libc.unshare.return_value, libc.mount.return_value = 0 if can_unshare else -1, 0
    monkeypatch.setattr(ctypes, "CDLL", lambda *_, **__: libc)
    monkeypatch.setattr(os, "open", lambda path, flags: open_file(path.replace("/dev/fuse", os.devnull), flags))

    if can_unshare:
        os.close(fuse_file.mount_privately(str(tmp_path / "drive")))
    else:
        with pytest.raises(OSError, match="cannot mount"):
            fuse_file.mount_privately(str(tmp_path / "drive"))

    mounted = [(Path(os.fsdecode(call.args[1])), call.args[2]) for call in libc.mount.call_args_list]
    assert mounted == [(Path("/"), None), (tmp_path, b"tmpfs"), (tmp_path / "drive", b"fuse")] * can_unshare


@pytest.mark.parametrize("program", ["write_archive", "show_drive"])
def test_joined_program_needs_only_the_python_of_proxmox_8_and_defines_no_name_twice(program):
    tree = ast.parse(source.join_modules(program), feature_version=(3, 11))

    imported = {node.module for node in tree.body if isinstance(node, ast.ImportFrom)}
    imported |= {name.name for node in tree.body if isinstance(node, ast.Import) for name in node.names}
    targets = [target for node in tree.body if isinstance(node, ast.Assign) for target in node.targets]
    names = [node.id for target in targets for node in ast.walk(target) if isinstance(node, ast.Name)]
    names += [node.name for node in tree.body if isinstance(node, ast.FunctionDef | ast.ClassDef)]
    assert {name.partition(".")[0] for name in imported} <= sys.stdlib_module_names
    assert [name for name, count in Counter(names).items() if count > 1] == []


def test_source_alone_refuses_an_archive_without_an_index(tmp_path):
    (tmp_path / "archive").write_bytes(bytes(99))
    words = [sys.executable, "-IS", "-", tmp_path / "archive", "scsi0", "true"]

    result = subprocess.run(words, input=source.join_modules("show_drive"), capture_output=True, text=True, check=False)

    assert (result.returncode, result.stderr) == (show_drive.UNREADABLE, "it has no complete index\n")
