"""Runs commands on other machines, and raises an error unless they succeed.

Use `output` for a command that does work, `query` for one that only reads, and `exists` for a path. None of them takes
a failed or killed command for the answer "no". They also raise whatever the machine's `run` raises.
"""

import re
from collections.abc import Callable, Sequence
from typing import NamedTuple, Protocol

from homelab.clients.ssh.shell import CommandResult, Readable
from homelab.errors import HomelabError, NodeFailed, Refused, Undecided, run_hint

NOT_FOUND = re.compile(r"No such file|Not a directory|Too many levels of symbolic links")
SUDO_PASSWORD = re.compile(r"sudo(?:-rs)?: (a password|a terminal|interactive authentication) is required")
"""The last alternative is the wording of sudo-rs, which is the sudo of Ubuntu 25.10 and later."""
SUDO_FORBIDDEN = re.compile(r"sudo(?:-rs)?: I'm sorry .*I'm afraid I can't do that")
"""How sudo-rs rejects a user who is not in the sudoers file."""
SUDO_FAILED = re.compile(
    rf"{SUDO_PASSWORD.pattern}|{SUDO_FORBIDDEN.pattern}"
    r"|^sudo.*(unable to (fork|execute)|cannot execute|command not found)",
    re.MULTILINE,
)
"""sudo then exits with 1, as many programs do for "no". Its other messages may be mere warnings."""
KILLED_FROM_OUTSIDE = (137, 143)
"""The exit codes after SIGKILL, as for a lack of memory, and after SIGTERM."""
QUERY_ATTEMPTS = 2


class Machine(Protocol):
    """Anything that runs commands, including the guest agent of a VM."""

    @property
    def where(self) -> str:
        """Return the machine's name for messages."""
        ...

    def run(self, command: Sequence[str], *, timeout_s: float = 30) -> CommandResult: ...


class SshMachine(Machine, Protocol):
    """A machine whose commands can also be given input, such as a Shell or a SudoRunner."""

    def run(
        self, command: Sequence[str], *, stdin: bytes | Readable | None = None, timeout_s: float = 30
    ) -> CommandResult: ...


class Failure(NamedTuple):
    """A command whose result was not accepted."""

    command: Sequence[str]
    result: CommandResult

    @property
    def why(self) -> str:
        """Return the end of the command's error message, or its exit code if it printed none."""
        program = next(word for word in self.command if word not in ("sudo", "-n", "env") and "=" not in word)
        return self.result.stderr.strip()[-300:] or f"{program} exited with code {self.result.exit_code}"


class CheckFailed(Undecided):
    """A command that only reads gave no answer."""

    def __init__(self, where: str, failure: Failure) -> None:
        line = " ".join(failure.command).removeprefix("sudo -n ")
        cure = "Run again. If the check keeps failing, look for a lack of memory or disk errors on that machine."
        super().__init__(f"{where}: the check `{line}` failed", failure.why, cure)
        self.result = failure.result


class CheckKilled(CheckFailed):
    """The command was killed. That does not show that the machine is damaged, so no data may be given up for it."""


BuildError = Callable[[Failure], HomelabError]
Accept = Callable[[CommandResult], bool]
"""Decides whether a result with a non-zero exit code is an answer rather than a failure."""


# --- running commands -------------------------------------------------------------------------------------------------


def output(
    machine: SshMachine,
    command: Sequence[str],
    error: BuildError,
    *,
    accept: Accept | None = None,
    stdin: bytes | Readable | None = None,
    timeout_s: float = 30,
) -> str:
    """Run a command once and return its standard output. If it fails, raise what `error` builds."""
    result = machine.run(command, stdin=stdin, timeout_s=timeout_s)
    if not _is_accepted(result, accept):
        raise _with_sudo_cure(error(Failure(command, result)), machine, result)
    return result.stdout


def query(
    machine: Machine,
    command: Sequence[str],
    error: BuildError | None = None,
    *,
    accept: Accept | None = None,
    timeout_s: float = 30,
) -> CommandResult:
    """Run a command that changes nothing, and return its result.

    A failed command is repeated, so that one killed process does not roll back a whole rebuild. If it fails again,
    raise what `error` builds. The default is CheckFailed, whose message shows the command line. A command that was
    killed always raises CheckKilled.
    """
    for _ in range(QUERY_ATTEMPTS):
        result = machine.run(command, timeout_s=timeout_s)
        if _is_accepted(result, accept):
            return result
    failure = Failure(command, result)
    if result.exit_code in KILLED_FROM_OUTSIDE:
        raise CheckKilled(machine.where, failure)
    raise _with_sudo_cure(error(failure) if error else CheckFailed(machine.where, failure), machine, result)


def exists(machine: Machine, path: str, error: BuildError | None = None) -> bool:
    """Return whether the path exists, without following a final link. If that is unknown, raise as `query` does."""
    return query(machine, ["ls", "-d", path], error, accept=missing_paths).exit_code == 0


def are_identical(machine: Machine, path: str, other_path: str) -> bool:
    """Return whether both files exist and have the same content. Raise CheckFailed if that is unknown."""

    def is_answer(result: CommandResult) -> bool:
        # The exit code is not enough, because sudo also exits with 1 when it fails.
        is_different = result.exit_code == 1 and (result.stdout != "" or "EOF on" in result.stderr)
        return is_different or missing_paths(result)

    return query(machine, ["cmp", path, other_path], accept=is_answer).exit_code == 0


def _is_accepted(result: CommandResult, accept: Accept | None) -> bool:
    return result.exit_code == 0 or (accept is not None and accept(result))


def _with_sudo_cure(error: HomelabError, machine: Machine, result: CommandResult) -> HomelabError:
    """Return the error, with another cure if sudo has asked for a password, because no other one can help then."""
    if not SUDO_PASSWORD.search(result.stderr):
        return error
    advice = f"Allow sudo without a password, then run again. As {machine.where}, run:"
    return error.reworded(error.what, error.why, run_hint(advice, passwordless_sudo_command(machine.where)))


def passwordless_sudo_command(login: str) -> str:
    """Build the command that grants passwordless sudo to the user in `login` (USER@HOST)."""
    return f"echo '{login.partition('@')[0]} ALL=(ALL) NOPASSWD:ALL' | sudo tee /etc/sudoers.d/90-homelab"


# --- values for `accept` ----------------------------------------------------------------------------------------------


def exit_codes(*codes: int) -> Accept:
    """Accept these exit codes in addition to 0, unless sudo did not run the program."""
    return lambda result: result.exit_code in codes and not SUDO_FAILED.search(result.stderr)


def missing_paths(result: CommandResult) -> bool:
    """Accept a program whose only complaint is that some of its paths do not exist.

    The last message is the program's own. Earlier ones may be warnings of sudo or the login shell, which are ignored.
    """
    lines = result.stderr.strip().splitlines()
    if result.exit_code not in (1, 2) or not lines or lines[-1].startswith("sudo"):
        return False
    program = lines[-1].partition(":")[0]
    return all(NOT_FOUND.search(line) for line in lines if line.startswith(program))


# --- values for `error` -----------------------------------------------------------------------------------------------


def node_failed(what: str, cure: str) -> BuildError:
    """Report a failure as NodeFailed, with the command's message as the reason."""
    return lambda failure: NodeFailed(what, failure.why, cure)


def refused(what: str, cure: str = "") -> BuildError:
    """Report a failure as Refused, with the command's message as the reason and its exit code as the status."""
    return lambda failure: Refused(what, failure.why, cure, status=failure.result.exit_code)
