"""Verifies SSH host keys against known_hosts files, as OpenSSH does, or against pinned keys."""

from __future__ import annotations

import base64
import hashlib
import hmac
import logging
import threading
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from pathlib import Path
from shlex import quote
from typing import NamedTuple, Protocol

from homelab.errors import ALTERNATIVELY, ChangedIdentity, HomelabError, Unreachable, join_hints, run_hint
from homelab.runtime.decoding import NOT_UTF_8, decode_text
from homelab.runtime.invocation import command

# --- keys -------------------------------------------------------------------------------------------------------------


class UnknownHostKey(Unreachable):
    """The host key is not known yet. `shown` is set if the user may be prompted to trust it."""

    def __init__(self, what: str, why: str = "", cure: str = "", *, shown: PresentedKey | None = None) -> None:
        super().__init__(what, why, cure)
        self.shown = shown


class ChangedHostKey(ChangedIdentity):
    """The machine presents a different host key than the known one. `key` is set if `trust` could accept it."""

    def __init__(self, what: str, why: str = "", cure: str = "", *, key: HostKey | None = None) -> None:
        super().__init__(what, why, cure)
        self.key = key


class RevokedHostKey(ChangedHostKey):
    """The host key is marked @revoked in known_hosts."""


class LoginRefused(Unreachable):
    """The host key is trusted, but the authentication failed."""


class KeyRefused(LoginRefused):
    """The machine accepts none of the keys offered for `user`. Running `commands` would authorize one.

    `public_key` is the path of the first public key, quoted for a shell. It is empty if there is no key file.
    `untried_key_hint` says how to make another key usable, which the machine may already accept.
    """

    def __init__(
        self,
        what: str,
        why: str,
        cure: str,
        *,
        user: str,
        public_key: str,
        commands: Sequence[str],
        untried_key_hint: str = "",
    ) -> None:
        super().__init__(what, why, cure)
        self.user = user
        self.public_key = public_key
        self.commands = commands
        self.untried_key_hint = untried_key_hint


class ForwardingRefused(Unreachable):
    """The machine's sshd forbids port forwarding, so it cannot be a jump host."""


FILE_KINDS = {"ssh-ed25519": "ed25519", "ssh-rsa": "rsa"}


class HostKey(NamedTuple):
    """A public host key as in known_hosts: its type, such as `ssh-ed25519`, and its base64 data."""

    kind: str
    text: str

    @classmethod
    def parse(cls, line: str) -> HostKey:
        """Parse `ssh-ed25519 AAAA... comment`, the content of an ssh_host_*_key.pub. Raises ValueError."""
        kind, text = line.split()[:2]
        blob = base64.b64decode(text, validate=True)
        # The data begins with the type again, after its length in four bytes.
        if blob[4 : 4 + int.from_bytes(blob[:4], "big")] != kind.encode():
            raise ValueError(f"it is not a public key of type {kind}")
        return cls(kind, text)

    @property
    def fingerprint(self) -> str:
        """Return the fingerprint as `ssh-keygen -lf` prints it: `SHA256:...`."""
        digest = hashlib.sha256(base64.b64decode(self.text)).digest()
        return "SHA256:" + base64.b64encode(digest).decode().rstrip("=")

    @property
    def file(self) -> str:
        """Return the path of this public key on the machine itself."""
        return f"/etc/ssh/ssh_host_{FILE_KINDS.get(self.kind, 'ecdsa')}_key.pub"

    def __str__(self) -> str:
        return f"{self.kind} {self.text}"


class PresentedKey(NamedTuple):
    """A host key presented by a machine, with the machine's `name` in known_hosts and its `known` keys there."""

    host: str
    port: int
    name: str
    key: HostKey
    known: tuple[HostKey, ...] = ()


class HostKeyVerifier(Protocol):
    """Verifies host keys."""

    def preferred_key_types(self, host: str, port: int) -> tuple[str, ...]:
        """Return the types of the machine's known keys. Preferring them makes it present a key that can be compared."""
        ...

    def check(self, host: str, port: int, key: HostKey) -> None:
        """Raise UnknownHostKey or ChangedHostKey if the key is not trusted."""
        ...


class PinnedKey(NamedTuple):
    """Accepts only these keys, for example those read through the guest agent."""

    keys: tuple[HostKey, ...]

    def preferred_key_types(self, host: str, port: int) -> tuple[str, ...]:  # noqa: ARG002 - the same keys for every address
        return tuple(key.kind for key in self.keys)

    def check(self, host: str, port: int, key: HostKey) -> None:
        if key not in self.keys:
            known = " or ".join(pinned.fingerprint for pinned in self.keys)
            raise ChangedHostKey(
                f"SSH to {host} port {port}",
                f"it presented host key {key.fingerprint}, but {known} is pinned",
                join_hints(
                    "If the host keys of the VM were regenerated, start qemu-guest-agent in the VM and try again.",
                    "Otherwise, check whether another machine is using its address.",
                ),
            )


@dataclass(slots=True)
class TrustOnFirstUse:
    """Trust on first use: accepts the first key, stores it in `learned`, and from then on accepts only that one."""

    learned: HostKey | None = None

    def preferred_key_types(self, host: str, port: int) -> tuple[str, ...]:  # noqa: ARG002 - the same key for every address
        return (self.learned.kind,) if self.learned else ()

    def check(self, host: str, port: int, key: HostKey) -> None:
        if self.learned is None:
            self.learned = key
        PinnedKey((self.learned,)).check(host, port, key)


# --- known_hosts ------------------------------------------------------------------------------------------------------


logger = logging.getLogger(__name__)

SSH_PORT = 22


class KnownHostsEntry(NamedTuple):
    """One line of a known_hosts file."""

    patterns: tuple[str, ...]
    key: HostKey
    is_revoked: bool

    def is_for(self, name: str) -> bool:
        """Return whether the line matches this name (`host` or `[host]:port`). A negated pattern excludes the name."""
        matches = False
        for pattern in self.patterns:
            if pattern.startswith("|1|"):  # a hashed name
                matches = matches or _is_hash_of(pattern, name)
            elif pattern.startswith("!"):
                if fnmatchcase(name, _glob(pattern[1:])):
                    return False
            else:
                matches = matches or fnmatchcase(name, _glob(pattern))
        return matches


def _glob(pattern: str) -> str:
    """Escape brackets for fnmatch: in known_hosts only * and ? are wildcards."""
    return pattern.lower().replace("[", "[[]")


def _is_hash_of(pattern: str, name: str) -> bool:
    salt, _, expected_hash = pattern.removeprefix("|1|").partition("|")
    try:
        digest = hmac.new(base64.b64decode(salt), name.encode(), hashlib.sha1).digest()
        return hmac.compare_digest(digest, base64.b64decode(expected_hash))
    except ValueError:
        return False


def _read_text(path: Path) -> str:
    """Raises OSError, or Unreachable if the file cannot be decoded, because it may have a changed or revoked key."""
    try:
        return decode_text(path.read_bytes(), "replace")
    except UnicodeDecodeError:
        raise Unreachable(f"cannot read {path}", f"the file {NOT_UTF_8}", "Save it as UTF-8.") from None


def read_entries(path: Path) -> Iterator[KnownHostsEntry]:
    """Yield the host keys in a known_hosts file, or nothing if it cannot be opened. Skips @cert-authority lines."""
    try:
        text = _read_text(path)
    except OSError:
        return
    for line in text.splitlines():
        fields = line.split()
        marker = fields.pop(0) if fields and fields[0].startswith("@") else ""
        if len(fields) >= 3 and not fields[0].startswith("#") and marker in ("", "@revoked"):
            yield KnownHostsEntry(tuple(fields[0].split(",")), HostKey(fields[1], fields[2]), marker == "@revoked")


def known_hosts_name(host: str, port: int) -> str:
    """Return the machine's name in known_hosts: `host`, or `[host]:port` if the port is not 22."""
    return host.lower() if port == SSH_PORT else f"[{host.lower()}]:{port}"


@dataclass(frozen=True, slots=True)
class KnownHosts:
    """Verifies host keys against the user's known_hosts files and the one that the `trust` command writes.

    `alias` is HostKeyAlias. With `accepts_new`, the keys of unknown machines are added to `writable`.
    """

    files: tuple[Path, ...]
    writable: Path
    alias: str = ""
    accepts_new: bool = False
    _lock: threading.Lock = field(default_factory=threading.Lock, compare=False, repr=False)

    def preferred_key_types(self, host: str, port: int) -> tuple[str, ...]:
        return tuple(dict.fromkeys(entry.key.kind for entry in self._entries(host, port) if not entry.is_revoked))

    def known(self, host: str, port: int) -> tuple[HostKey, ...]:
        """Return the machine's known keys, except revoked ones."""
        return tuple(dict.fromkeys(entry.key for entry in self._entries(host, port) if not entry.is_revoked))

    def usable_keys(self, host: str, port: int) -> tuple[HostKey, ...]:
        """Return the machine's known keys that no line revokes, Ed25519 first."""
        revoked = {entry.key for entry in self._entries(host, port) if entry.is_revoked}
        keys = (key for key in self.known(host, port) if key not in revoked)
        return tuple(sorted(keys, key=lambda key: key.kind != "ssh-ed25519"))

    def shown(self, host: str, port: int, key: HostKey) -> PresentedKey:
        return PresentedKey(host, port, self._lookup_names(host, port)[0], key, self.known(host, port))

    def check(self, host: str, port: int, key: HostKey) -> None:
        entries = self._entries(host, port)
        if any(entry.is_revoked and entry.key == key for entry in entries):
            raise RevokedHostKey(
                f"SSH to {host} port {port}",
                f"its host key {key.fingerprint} is marked @revoked in known_hosts",
                "Generate a new host key on that machine, or remove the @revoked line if it was added by mistake.",
            )
        known = [entry.key for entry in entries if not entry.is_revoked]
        if key in known:
            return
        if known:
            # The machine was asked for the known types first, so a key of another type is a change too.
            # This applies even with StrictHostKeyChecking=no, because the API certificate is verified over SSH.
            raise self._changed_key_error(host, port, key)
        if self.accepts_new:
            self._add(host, port, key)
            return
        raise self._unknown_key_error(host, port, key)

    def _lookup_names(self, host: str, port: int) -> tuple[str, ...]:
        """Return the names to look up in order, as OpenSSH does: only the alias, or `[host]:port` and then `host`."""
        if self.alias:
            return (self.alias.lower(),)
        return tuple(dict.fromkeys((known_hosts_name(host, port), host.lower())))

    def _entries(self, host: str, port: int) -> list[KnownHostsEntry]:
        """Return the lines for the first of the machine's names that has any."""
        all_entries = [entry for path in self.files for entry in read_entries(path)]
        for name in self._lookup_names(host, port):
            matching = [entry for entry in all_entries if entry.is_for(name)]
            if matching:
                return matching
        return []

    def _add(self, host: str, port: int, key: HostKey) -> None:
        line = f"{self._lookup_names(host, port)[0]} {key}\n"
        try:
            with self._lock:
                self.writable.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
                if self.writable.is_file() and b"\0" in self.writable.read_bytes():  # UTF-16 cannot take our line
                    self.writable.write_text(_read_text(self.writable), encoding="utf-8")

                last_byte = self.writable.read_bytes()[-1:] if self.writable.is_file() else b""
                with self.writable.open("a", encoding="utf-8") as file:
                    file.write(line if last_byte in (b"", b"\n") else f"\n{line}")
        except OSError as error:
            logger.warning("the host key of %s could not be added to %s: %s", host, self.writable, error)

    def _changed_key_error(self, host: str, port: int, key: HostKey) -> ChangedHostKey:
        name = self._lookup_names(host, port)[0]
        old_key_file = quote(str(self._file_containing(name)))
        return ChangedHostKey(
            f"SSH to {host} port {port}",
            f"its host key has changed to {key.fingerprint}",
            join_hints(
                run_hint("Verify the fingerprint on the console of that machine:", f"ssh-keygen -lf {key.file}"),
                run_hint("If the machine was reinstalled, trust the new key:", command("trust")),
                run_hint(
                    f"{ALTERNATIVELY}, replace the key in known_hosts:",
                    f"ssh-keygen -R '{name}' -f {old_key_file}",
                    f"{_keyscan_command(host, port)} >> {quote(str(self.writable))}",
                ),
            ),
            key=key,
        )

    def _file_containing(self, name: str) -> Path:
        """Return the known_hosts file that contains the machine's old key."""
        files = [path for path in self.files if any(entry.is_for(name) for entry in read_entries(path))]
        return next(iter(files), self.writable)

    def _unknown_key_error(self, host: str, port: int, key: HostKey) -> UnknownHostKey:
        return UnknownHostKey(
            f"SSH to {host} port {port}",
            f"its {key.kind} host key {key.fingerprint} is not in known_hosts",
            join_hints(
                run_hint("To review and trust the key, run:", command("trust")),
                run_hint(
                    f"{ALTERNATIVELY}, run `ssh-keygen -lf {key.file}` on the console of that machine. If the "
                    "fingerprints match, add the key to known_hosts:",
                    f"{_keyscan_command(host, port)} >> {quote(str(self.writable))}",
                ),
            ),
            shown=self.shown(host, port, key),
        )


def _keyscan_command(host: str, port: int) -> str:
    return f"ssh-keyscan -p {port} {host}"


def collect_cures(errors: Sequence[HomelabError]) -> list[str]:
    """Return the errors' cures without duplicates. Several unknown host keys share one cure."""
    unknown = [error for error in errors if isinstance(error, UnknownHostKey)]
    if len(unknown) > 1:
        cures = [run_hint("To review and trust these host keys, run:", command("trust"))]
        cures += [error.cure for error in errors if error not in unknown]
    else:
        cures = [error.cure for error in errors]
    return list(dict.fromkeys(cure for cure in cures if cure))
