"""Trusted certificates and host keys, and the questions to the user about unknown ones."""

from __future__ import annotations

import select
import sys
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import dataclass, field

from homelab.clients.ssh.host_keys import ShownKey
from homelab.errors import HomelabError, Interrupted
from homelab.report import Report
from homelab.runtime.clock import interruption_files
from homelab.state.trust_store import TrustStore

# --- questions --------------------------------------------------------------------------------------------------------


YES = ("y", "yes")


@dataclass(frozen=True, slots=True)
class Questions:
    """Asks the user on stderr, one question at a time."""

    report: Report
    _one_at_a_time: threading.Lock = field(default_factory=threading.Lock)

    @property
    def can_be_asked(self) -> bool:
        """Is the run interactive: on a terminal, and without --json, --quiet and --cron?"""
        if self.report.is_json or self.report.is_quiet or self.report.is_cron:
            return False
        return all(stream is not None and stream.isatty() for stream in (sys.stdin, sys.stderr))

    def agreed(self, lines: Sequence[str], question: str) -> bool:
        """Print the lines and ask a yes/no question. Any other answer means no, and so does end of input or Ctrl-C."""
        with self._one_at_a_time, self.report.hide_steps():
            if select.select(interruption_files(), [], [], 0)[0]:
                return False
            for line in ("", *lines):
                self.report.note(line)
            sys.stderr.write(f"{question} [y/N] ")
            sys.stderr.flush()
            try:
                return _typed().strip().lower() in YES
            except (OSError, UnicodeDecodeError):
                return False

    def answer(self, question: str, default: str = "", *, is_hidden: bool = False) -> str:
        """Ask for a line of text; an empty one means the default. Raises Interrupted at end of input or on Ctrl-C."""
        with self._one_at_a_time, self.report.hide_steps():
            sys.stderr.write(f"{question} [{default}]: " if default else f"{question}: ")
            sys.stderr.flush()
            with _without_echo() if is_hidden else nullcontext():
                try:
                    line = _typed()
                except UnicodeDecodeError:
                    line = "\N{REPLACEMENT CHARACTER}\n"
            if is_hidden or not line:
                sys.stderr.write("\n")
        if not line:
            raise Interrupted("interrupted", "no more answers came")
        return line.strip() or default


@contextmanager
def _without_echo() -> Iterator[None]:
    import termios

    before = termios.tcgetattr(sys.stdin)
    silent = [*before]
    silent[3] &= ~termios.ECHO
    termios.tcsetattr(sys.stdin, termios.TCSADRAIN, silent)
    try:
        yield
    finally:
        termios.tcsetattr(sys.stdin, termios.TCSADRAIN, before)


def _typed() -> str:
    """Read the next line; empty at end of input or if the run is interrupted first."""
    ready, _, _ = select.select([sys.stdin, *interruption_files()], [], [])
    return sys.stdin.readline() if sys.stdin in ready else ""


# --- identities -------------------------------------------------------------------------------------------------------


KEEP = "Trust it from now on?"
CERTIFICATE_COMMANDS = (
    "openssl x509 -in /etc/pve/local/pve-ssl.pem -noout -fingerprint -sha256",
    "pvenode cert info    (all certificates of the node: pveproxy-ssl.pem is the one shown, if there is one)",
)


@dataclass(frozen=True, slots=True, eq=False)
class Identities:
    """Looks up trusted certificates and host keys, and asks the user about unknown ones, about each once in a run.

    Without `questions` the user is never asked. With `is_read_only`, certificates learned over SSH are not stored.
    """

    store: TrustStore
    questions: Questions | None = None
    is_read_only: bool = False
    _learned: dict[tuple[str, int], str] = field(default_factory=dict)
    _asked: dict[str, bool] = field(default_factory=dict)
    _lock: threading.Lock = field(default_factory=threading.Lock)

    def certificate(self, host: str, port: int, *, is_confirmed: bool = False) -> str | None:
        """The trusted certificate's fingerprint; with `is_confirmed` only if the user has confirmed it."""
        learned = None if is_confirmed else self._learned.get((host, port))
        return learned or self.store.certificate(host, port, is_confirmed=is_confirmed)

    def learn_certificate(self, host: str, port: int, fingerprint: str) -> None:
        """Trust a certificate that was found on the node over SSH. If it cannot be stored, the next run looks again."""
        with self._lock:
            self._learned[host, port] = fingerprint
            if not self.is_read_only:
                with suppress(HomelabError):
                    self.store.keep_certificate(host, port, fingerprint, is_confirmed=False)

    def confirm_certificate(self, host: str, port: int, fingerprint: str) -> bool:
        """Ask the user whether to trust a certificate; store it if the answer is yes."""
        lines = certificate_lines(host, port, fingerprint)
        return self._confirm(fingerprint, lines, lambda: self.store.keep_certificate(host, port, fingerprint))

    def confirm_host_key(self, shown: ShownKey) -> bool:
        """Ask the user whether to trust a host key; store it if the answer is yes."""
        key = str(shown.key)
        return self._confirm(key, host_key_lines(shown), lambda: self.store.keep_host_key(shown.name, key))

    def _confirm(self, value: str, lines: Sequence[str], store: Callable[[], None]) -> bool:
        """Ask the user, unless that was done before, and store a yes. False also if it cannot be stored."""
        questions = self.questions
        with self._lock:
            if questions is None or not questions.can_be_asked:
                return False
            if value not in self._asked:
                self._asked[value] = questions.agreed(lines, KEEP)
            if not self._asked[value]:
                return False
            try:
                store()
            except HomelabError as error:
                questions.report.problem(error.problem)
                return False
            return True


def certificate_lines(host: str, port: int, fingerprint: str, before: str = "") -> tuple[str, ...]:
    """The text shown before the question whether to trust a certificate."""
    return (
        f"The API at {host} port {port} shows a certificate that {_describe(before)}:",
        *_fingerprints(f"SHA-256 {fingerprint}", f"SHA-256 {before}" if before else ""),
        *_compare(CERTIFICATE_COMMANDS),
    )


def host_key_lines(shown: ShownKey, before: str = "") -> tuple[str, ...]:
    """The text shown before the question whether to trust a host key.

    Warns if the machine is known by a key of another type and does not present it: it may be a different machine.
    """
    others = ", ".join(f"{key.kind} {key.fingerprint}" for key in shown.known if key.kind != shown.key.kind)
    return (
        f"SSH at {shown.host} port {shown.port} shows a host key that {_describe(before)}:",
        *_fingerprints(f"{shown.key.kind} {shown.key.fingerprint}", before),
        *([f"That machine is known by another kind of key, and does not show it: {others}"] if others else []),
        *_compare([f"ssh-keygen -lf {shown.key.file}"]),
    )


def _describe(before: str) -> str:
    return "has changed" if before else "is unknown"


def _fingerprints(now: str, before: str) -> list[str]:
    return [f"  now:    {now}", f"  before: {before}"] if before else [f"  {now}"]


def _compare(commands: Sequence[str]) -> list[str]:
    return ["It is the right one if that machine's own console shows the same for:", *(f"  {one}" for one in commands)]
