"""The preloaded pvesh, run by real Perl over a real SSH connection. Small modules stand in for those of Proxmox."""

import asyncio
import os
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from types import SimpleNamespace
from unittest.mock import Mock

import asyncssh
import pytest

from homelab.clients.proxmox import pvesh_reader
from homelab.clients.proxmox.pvesh_reader import PveshReader
from homelab.clients.ssh.options import SshSettings
from homelab.clients.ssh.shell import SshPool
from homelab.errors import TimedOut, Undecided
from support.names import without_name_server
from support.ssh_server import ssh_server

PVESH = r"""
package PVE::CLI::pvesh;
my ($verb, @words) = @ARGV;    # the real module also reads the arguments while it is loaded
sub run_cli_handler {
    print(join('|', @words)) if $verb eq 'echo';
    print($words[0] x 300_000) if $verb eq 'repeat';
    if ($verb eq 'fail') { $! = 2; die("no such VM\n"); }
    kill('KILL', $$) if $verb eq 'kill';
    if ($verb eq 'read') { open(my $fifo, '<', $words[0]); print(<$fifo>); }
    if ($verb eq 'write') { open(my $fifo, '>', $words[0]); print($fifo $words[1]); close($fifo); }
    if ($verb eq 'crash') { kill('KILL', -getpgrp()); }
    exit(0);
}
1;
"""
TIMEOUT_S = 120


async def copy(source, target):
    """Read the source to its end, even if the client is gone."""
    with suppress(asyncssh.Error):
        while chunk := await source.read(1 << 16):
            with suppress(OSError):
                target.write(chunk)


@pytest.fixture
def node(tmp_path, monkeypatch):
    """An SSH server that runs commands on this machine."""
    (tmp_path / "PVE/CLI").mkdir(parents=True)
    (tmp_path / "PVE/CLI/pvesh.pm").write_text(PVESH)
    (tmp_path / "PVE/CLIHandler.pm").write_text("1;")
    (tmp_path / "PVE/API2.pm").write_text('warn("a warning\\n"); 1;')
    (tmp_path / "pvesh").write_text("#!/usr/bin/env perl\nuse PVE::CLI::pvesh; PVE::CLI::pvesh->run_cli_handler();")
    (tmp_path / "pvesh").chmod(0o755)
    environment = {"PATH": f"{tmp_path}:{os.environ['PATH']}", "PERL5LIB": str(tmp_path)}

    sessions = []

    async def run(process):
        sessions.append(asyncio.current_task())
        pipe = asyncio.subprocess.PIPE
        program = await asyncio.create_subprocess_shell(
            process.command, stdin=pipe, stdout=pipe, stderr=pipe, env=environment, start_new_session=True
        )

        sending = asyncio.create_task(copy(process.stdin, program.stdin))
        sending.add_done_callback(lambda _: program.stdin.close())
        await asyncio.gather(copy(program.stdout, process.stdout), copy(program.stderr, process.stderr))
        exit_code = await program.wait()
        sending.cancel()
        process.exit(exit_code & 255)

    without_name_server(monkeypatch)
    with ssh_server(tmp_path / "key", run) as server:
        yield server
        asyncio.run_coroutine_threadsafe(asyncio.wait(sessions), server.loop).result(TIMEOUT_S)


@pytest.fixture
def pvesh(node, tmp_path):
    (tmp_path / "known_hosts").write_text(node.known_hosts_line)
    with SshPool(SshSettings("root", tmp_path / "key", tmp_path / "known_hosts", tmp_path)) as shells:
        reader = PveshReader(shells.node("127.0.0.1", node.port), list)
        yield lambda *arguments, timeout_s=TIMEOUT_S: reader.run(["pvesh", *arguments], timeout_s)


def test_one_process_serves_all_reads_and_arguments_stay_text(node, pvesh):
    words = ["a:b", "", "two\nlines", "$(true) 'ü'", ""]

    assert pvesh("echo", *words).stdout == "|".join(words)
    assert pvesh("fail")[:3] == (2, "", "no such VM\n")
    assert pvesh("kill").is_inconclusive
    assert pvesh("echo", "again")[:3] == (0, "again", "")
    assert len(node.commands) == 1


def test_large_responses_at_the_same_time_do_not_mix(pvesh):
    with ThreadPoolExecutor() as pool:
        results = list(pool.map(lambda letter: pvesh("repeat", letter), "abc"))

    assert [result.stdout for result in results] == [letter * 300_000 for letter in "abc"]


def test_slow_read_does_not_block_another(pvesh, tmp_path):
    fifo = tmp_path / "fifo"
    os.mkfifo(fifo)
    with ThreadPoolExecutor() as pool:
        waiting = pool.submit(pvesh, "read", str(fifo))
        pvesh("write", str(fifo), "hello")

    assert waiting.result().stdout == "hello"


def test_read_is_undecided_when_the_program_dies_and_the_next_one_restarts_it(node, pvesh):
    with pytest.raises(Undecided):
        pvesh("crash")

    assert pvesh("echo", "back").stdout == "back"
    assert len(node.commands) == 2


def test_read_that_hangs_times_out_and_the_next_one_opens_a_new_session(node, pvesh, tmp_path):
    fifo = tmp_path / "fifo"
    os.mkfifo(fifo)
    pvesh("echo")

    with pytest.raises(TimedOut, match="pvesh read"):
        pvesh("read", str(fifo), timeout_s=0.01)

    assert pvesh("write", str(fifo), "").exit_code == 0
    assert len(node.commands) == 2


def test_plain_pvesh_is_used_where_the_modules_cannot_be_preloaded(node, pvesh, tmp_path):
    (tmp_path / "PVE/API2.pm").unlink()

    assert [pvesh("echo", word).stdout for word in ("one", "two")] == ["one", "two"]
    assert ["perl" in command for command in node.commands] == [True, False, False]


def answering(*responses):
    """Return a reader whose program prints these lines after the first request, and then ends."""
    is_asked = threading.Event()

    def lines():
        yield "ready"
        is_asked.wait(TIMEOUT_S)
        yield from responses

    program = Mock(lines=lines, send_line=lambda _line: is_asked.set())
    return PveshReader(Mock(where="pve1", start=lambda _command: program), list)


def test_response_to_an_unknown_request_is_ignored():
    reader = answering(f"7:0:{b'other'.hex()}:", f"1:0:{b'mine'.hex()}:")

    assert reader.run(["pvesh", "get", "/version"], TIMEOUT_S).stdout == "mine"


def test_damaged_response_ends_the_session():
    reader = answering("1:0:6d6:", f"1:0:{b'late'.hex()}:")

    with pytest.raises(Undecided, match="the connection was lost"):
        reader.run(["pvesh", "get", "/version"], TIMEOUT_S)


def test_read_does_not_wait_for_a_program_that_has_just_ended(monkeypatch):
    at_once = SimpleNamespace(Lock=threading.Lock, Thread=lambda target, **_: SimpleNamespace(start=target))
    monkeypatch.setattr(pvesh_reader, "threading", at_once)
    program = Mock(lines=lambda: ["ready"])
    reader = PveshReader(Mock(where="pve1", start=lambda _command: program), list)

    with pytest.raises(Undecided, match="the connection was lost"):
        reader.run(["pvesh", "get", "/version"], timeout_s=0)

    program.send_line.assert_not_called()
