"""An emulated command line behaves as with dash 0.5.12 and GNU coreutils 9.1, or is refused by name."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path
from typing import Any

import pytest

from lab.shell_machine import plain_machine, run_on_plain_machine
from pvelab.network.machines import Executed
from pvelab.shell.command_line import Result, run

CASES = [json.loads(line) for line in Path(__file__).with_name("shell-cases.jsonl").read_text().splitlines()]


@pytest.mark.parametrize("case", CASES, ids=[case["script"][:60] for case in CASES])
def test_command_line_gives_the_same_result_as_dash(case: dict[str, Any]) -> None:
    result = run_on_plain_machine(case["script"], stdin=b"in1\nin2\n")
    answer = {"exit_code": result.exit_code, "out": result.out.decode(), "err": result.err.decode()}
    assert answer == {key: case[key] for key in ("exit_code", "out", "err")}


@pytest.mark.parametrize(
    ("line", "complaint"),
    [
        ("foo", "sh: 1: foo: not found"),
        ("while true; do touch x; done", "sh: 1: while: the lab knows no conditions, loops and functions"),
        ("echo $HOME", "sh: 1: $HOME: the lab knows no variables and substitutions"),
        ('rm "$(cat f)"', "sh: 1: $(: the lab knows no variables and substitutions"),
        ("rm -r ~/x", "sh: 1: ~: the lab knows no variables and substitutions"),
        ("(true)", 'sh: 1: Syntax error: "(" unexpected'),
        ("sleep 5 &", 'sh: 1: Syntax error: "&" unexpected'),
        ("echo x >", 'sh: 1: Syntax error: "" unexpected'),
        ("echo x > a; sh a", "a: 1: x: not found"),
        ("ls -R", "ls: unrecognized option 'R'"),
        ("stat -c %a", "stat: missing operand"),
        ("stat /", "stat: cannot statx '/': only -c FORMAT is known here"),
        ("chmod u+x f", "chmod: invalid mode: 'u+x'"),
        ("mv a b c", "mv: only one file and its target are known here"),
        ("date yesterday", "date: invalid date 'yesterday'"),
        ("sleep long", "sleep: invalid time interval 'long'"),
        ("sudo -u nobody true", "sudo: only -n and a program are known here, not -u"),
        ("sudo -n nosuch", "sudo: nosuch: command not found"),
    ],
)
def test_unsupported_input_is_refused_by_name(line: str, complaint: str) -> None:
    result = run_on_plain_machine(line)
    assert result.exit_code
    assert result.err.decode() == f"{complaint}\n"
    assert not any(one.argv[0] in ("touch", "rm") for one in result.executed)


def test_sudo_works_only_for_those_who_have_it() -> None:
    allowed = run_on_plain_machine("sudo -n whoami; sudo -n touch /root/f; sudo -n ls /root", "ubuntu")
    assert (allowed.exit_code, allowed.out) == (0, b"root\nf\n")
    denied = run_on_plain_machine("sudo -n true", "guest")
    assert (denied.exit_code, denied.err) == (1, b"sudo: a password is required\n")


def test_unprivileged_user_cannot_access_files_of_root() -> None:
    result = run_on_plain_machine("ls /root; echo x > /etc/f; mkdir /etc/d; whoami", "ubuntu")
    assert result.err.decode().splitlines() == [
        "ls: cannot open directory '/root': Permission denied",
        "sh: 1: cannot create /etc/f: Permission denied",
        "mkdir: cannot create directory '/etc/d': Permission denied",
    ]
    assert result.out == b"ubuntu\n"


def test_environment_is_minimal() -> None:
    result = run_on_plain_machine("env", "ubuntu")
    assert {line.partition("=")[0] for line in result.out.decode().splitlines()} == {"HOME", "PATH", "USER"}


def test_executed_programs_are_recorded_with_their_files() -> None:
    executed = run_on_plain_machine("echo hi > /tmp/x; sudo -n env A=1 cat < /tmp/x >> /tmp/y", "ubuntu").executed
    assert executed == (
        Executed(("echo", "hi"), "ubuntu", ("/tmp/x",)),
        Executed(("sudo", "-n", "env", "A=1", "cat"), "ubuntu", ("/tmp/y",)),
        Executed(("env", "A=1", "cat"), "root"),
        Executed(("cat",), "root"),
    )


def test_write_to_a_full_disk_keeps_what_fitted() -> None:
    async def start() -> Result:
        machine = plain_machine(asyncio.get_running_loop())
        machine.files.allocate("/tmp/zeros", 3 << 20)
        machine.files.mounted[0].total_bytes = 2_500_000
        return await run(machine, "root", "cat /tmp/zeros > /tmp/big; echo $?; stat -c %s /tmp/big")

    result = asyncio.run(start())
    assert result.err == b"cat: write error: No space left on device\n"
    assert result.out == b"1\n2097152\n"


def test_quotes_of_bash_may_contain_line_breaks_and_other_quotes() -> None:
    assert run_on_plain_machine(r"echo $'it\'s\n`$x`'").out == b"it's\n`$x`\n"


def test_input_may_come_from_a_line_whose_failure_is_not_noticed() -> None:
    result = run_on_plain_machine("true && cat < <(echo 'a (b)'; exit 3); echo $?")
    assert result.out == b"a (b)\n0\n"
    assert run_on_plain_machine("cat <(echo a)").err == b'sh: 1: Syntax error: "(" unexpected\n'


def test_dollar_is_plain_text_after_an_apostrophe_in_double_quotes() -> None:
    assert run_on_plain_machine("""echo 'it'"'"'s $HOME'""").out == b"it's $HOME\n"
