"""Runs `pvesh get` on a node without paying for its start-up each time.

`pvesh` needs about 2 s to load Proxmox's Perl modules, and a rebuild reads some 50 times. pvesh_reader.pl loads them
once and then forks for each read. It is passed on the command line and ends with the connection, so nothing is
installed on the node. It prints `ready`, and then exchanges these lines, in which all text is hexadecimal:

    request    NUMBER:ARGUMENT:ARGUMENT...
    response   NUMBER:EXIT_CODE:STDOUT:STDERR
"""

import re
import shlex
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from itertools import count

from homelab.clients.proxmox.host_programs.source import read_file
from homelab.clients.ssh.shell import CommandResult, RunningCommand, Shell, connection_lost_error, timeout_error
from homelab.runtime import activity

_RESPONSE = re.compile(r"(?P<number>[0-9]{1,9}):(?P<code>[0-9]{1,3}):(?P<out>[0-9a-f]*):(?P<err>[0-9a-f]*)")


class _Session:
    """One run of the Perl program. A thread passes each response to the request that waits for it."""

    def __init__(self, program: RunningCommand) -> None:
        self.has_started = False
        """Whether the program has printed `ready`. This stays True after it has ended."""
        self.has_ended = False
        self._program = program
        self._numbers = count(1)
        self._waiting: dict[int, Future[CommandResult | None]] = {}
        self._lock = threading.Lock()
        threading.Thread(target=self._receive, daemon=True).start()

    def ask(self, arguments: Sequence[str], timeout_s: float) -> CommandResult | None:
        """Return the result of `pvesh` with these arguments, or None if the session ends first. Raises TimeoutError."""
        response: Future[CommandResult | None] = Future()
        with self._lock:
            if self.has_ended:
                return None
            number = next(self._numbers)
            self._waiting[number] = response
            self._program.send_line(":".join([str(number), *(word.encode().hex() for word in arguments)]))
        return response.result(timeout_s)

    def end(self) -> None:
        """End the program and all requests that are still waiting."""
        self._program.close()
        with self._lock:
            self.has_ended = True
            while self._waiting:
                _, response = self._waiting.popitem()
                response.set_result(None)

    def _receive(self) -> None:
        """Read responses until the program ends. Other lines, such as Perl's warnings, are ignored."""
        try:
            for line in self._program.lines():
                self.has_started = self.has_started or line == "ready"
                if match := _RESPONSE.fullmatch(line):
                    self._deliver(int(match["number"]), _parse_result(match))
        except ValueError:
            """The response is damaged. Ending the session makes the requests start again."""
        finally:
            self.end()

    def _deliver(self, number: int, result: CommandResult) -> None:
        with self._lock:
            if response := self._waiting.pop(number, None):
                response.set_result(result)


def _parse_result(response: re.Match[str]) -> CommandResult:
    stdout = bytes.fromhex(response["out"])
    stderr = bytes.fromhex(response["err"])
    return CommandResult(
        int(response["code"]), stdout.decode(errors="replace"), stderr.decode(errors="replace"), stdout
    )


class PveshReader:
    """Runs read-only `pvesh` commands on one node. Where the Perl program does not start, it runs `pvesh` itself."""

    def __init__(self, shell: Shell, as_root: Callable[[Sequence[str]], list[str]]) -> None:
        self._shell = shell
        self._as_root = as_root
        self._session: _Session | None = None
        self._lock = threading.Lock()

    def run(self, command: Sequence[str], timeout_s: float) -> CommandResult:
        """Run `command`, which starts with `pvesh`. Raises the same errors as Shell.run. Thread-safe."""
        session = self._open_session()
        has_failed_to_start = session.has_ended and not session.has_started
        result = None if has_failed_to_start else self._ask(session, command, timeout_s)
        return result or self._shell.run(self._as_root(command), timeout_s=timeout_s)

    def _open_session(self) -> _Session:
        """Return the current session. One that has ended is replaced, unless the program never started."""
        with self._lock:
            if self._session is None or (self._session.has_ended and self._session.has_started):
                self._session = _Session(self._shell.start(self._as_root(["perl", "-e", read_file("pvesh_reader.pl")])))
            return self._session

    def _ask(self, session: _Session, command: Sequence[str], timeout_s: float) -> CommandResult | None:
        """Return the result, or None if the program turns out not to start."""
        line = shlex.join(command)
        with activity.log_request(self._shell.where, line) as request:
            try:
                result = session.ask(command[1:], timeout_s)
            except TimeoutError:
                session.end()  # the connection may be dead, which only opening a new session reveals
                raise timeout_error(self._shell.where, line) from None
            if result is None and session.has_started:
                raise connection_lost_error(self._shell.where, "it ended without an exit code")
            request.result = f"exit code {result.exit_code}" if result else "pvesh cannot be preloaded"
        return result
