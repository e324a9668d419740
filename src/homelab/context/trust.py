"""Looks up trusted certificates and host keys, and prompts the user about unknown ones."""

import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field

from homelab.clients.ssh.host_keys import PresentedKey
from homelab.context.prompts import Prompter
from homelab.errors import Failed
from homelab.state.trust_store import TrustStore

TRUST_QUESTION = "Trust it from now on?"
CERTIFICATE_COMMANDS = (
    "openssl x509 -in /etc/pve/local/pve-ssl.pem -noout -fingerprint -sha256",
    "pvenode cert info",
)


@dataclass(frozen=True, slots=True, eq=False)
class TrustManager:
    """Looks up trusted certificates and host keys, and prompts the user once per run about each unknown one."""

    store: TrustStore
    questions: Prompter | None = None
    """None if the user must never be prompted."""
    is_read_only: bool = False
    """Certificates that are learned over SSH are not stored."""
    _learned: dict[tuple[str, int], str] = field(default_factory=dict)
    _answers: dict[str, bool] = field(default_factory=dict)
    _lock: threading.Lock = field(default_factory=threading.Lock)

    def certificate(self, host: str, port: int, *, is_confirmed: bool = False) -> str | None:
        """Return the trusted certificate's fingerprint. With `is_confirmed`, the user must have confirmed it."""
        learned = None if is_confirmed else self._learned.get((host, port))
        return learned or self.store.certificate(host, port, is_confirmed=is_confirmed)

    def store_certificate(self, host: str, port: int, fingerprint: str) -> None:
        """Trust a certificate that was read from the node over SSH.

        If storing it fails, the next run reads it again.
        """
        with self._lock:
            self._learned[host, port] = fingerprint
            if not self.is_read_only:
                with suppress(Failed):
                    self.store.save_certificate(host, port, fingerprint, is_confirmed=False)

    def confirm_certificate(self, host: str, port: int, fingerprint: str) -> bool:
        """Ask the user whether to trust a certificate; store it if the answer is yes."""
        lines = describe_certificate(host, port, fingerprint)
        return self._confirm(fingerprint, lines, lambda: self.store.save_certificate(host, port, fingerprint))

    def confirm_host_key(self, shown: PresentedKey) -> bool:
        """Ask the user whether to trust a host key; store it if the answer is yes."""
        key = str(shown.key)
        return self._confirm(key, describe_host_key(shown), lambda: self.store.keep_host_key(shown.name, key))

    def _confirm(self, value: str, lines: Sequence[str], store: Callable[[], None]) -> bool:
        """Prompt the user once for this value, and store it if confirmed.

        Return whether it was confirmed and stored.
        """
        questions = self.questions
        with self._lock:
            if questions is None or not questions.can_prompt:
                return False
            if value not in self._answers:
                self._answers[value] = questions.agreed(lines, TRUST_QUESTION)
            if not self._answers[value]:
                return False
            try:
                store()
            except Failed as error:
                questions.report.problem(error.problem)
                return False
            return True


def describe_certificate(host: str, port: int, fingerprint: str, before: str = "") -> tuple[str, ...]:
    """Return the text to show before asking whether to trust a certificate."""
    return (
        f"The API at {host} port {port} presented a certificate that {_describe_change(before)}:",
        *_fingerprint_lines(f"SHA-256 {fingerprint}", f"SHA-256 {before}" if before else ""),
        *_verification_lines(CERTIFICATE_COMMANDS),
        "The second command lists all certificates. The API uses pveproxy-ssl.pem if it exists.",
    )


def describe_host_key(shown: PresentedKey, before: str = "") -> tuple[str, ...]:
    """Return the text to show before asking whether to trust a host key."""
    return (
        f"The SSH server at {shown.host} port {shown.port} presented a host key that {_describe_change(before)}:",
        *_fingerprint_lines(f"{shown.key.kind} {shown.key.fingerprint}", before),
        *_verification_lines([f"ssh-keygen -lf {shown.key.file}"]),
    )


def _describe_change(before: str) -> str:
    return "has changed" if before else "is unknown"


def _fingerprint_lines(now: str, before: str) -> list[str]:
    return [f"  now:    {now}", f"  before: {before}"] if before else [f"  {now}"]


def _verification_lines(commands: Sequence[str]) -> list[str]:
    return [
        "To verify it, compare the fingerprint with the output of this command on that machine's console:",
        *(f"  {command}" for command in commands),
    ]
