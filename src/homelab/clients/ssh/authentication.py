"""Offers keys to a machine whose host key has been verified, and records what happens to each."""

import logging
import threading
import time
from contextlib import suppress

import paramiko
from paramiko.ssh_exception import PartialAuthentication

from homelab.clients.ssh.key_files import CERTIFICATE_SUFFIX, get_key_type
from homelab.clients.ssh.private_keys import KeyResult, KeyRing, Offer
from homelab.runtime.durations import format_duration

logger = logging.getLogger(__name__)

MAX_BANNER_BYTES = 400
ALGORITHMS_TIMEOUT_S = 2.0
POLL_S = 0.005


def authenticate(transport: paramiko.Transport, keys: KeyRing, timeout_s: float) -> bytes | None:
    """Return the public key that logs in, or None if there is none. `keys` then has the result of each.

    `timeout_s` limits each answer of the machine, and does not include the time that an agent takes to sign.
    Raises SSHException, EOFError or OSError if the connection fails for a reason other than the keys.
    """
    for offer in keys.list_offers():
        result = _try_key(transport, keys, offer, timeout_s)
        if result is KeyResult.ACCEPTED:
            return offer.public
        keys.record(offer.source, result)
        if result is KeyResult.NOT_APPROVED:  # only the agent's keys are left, and each would take as long
            break
    return None


def _try_key(transport: paramiko.Transport, keys: KeyRing, offer: Offer, timeout_s: float) -> KeyResult:
    """Offer one key, and return what happened to it. Raises EOFError if the machine disconnects at the first key."""
    signer = _Signer(offer)
    if signer.get_name().startswith("ssh-rsa") and not _accepts_rsa(transport):
        return KeyResult.RSA_FORBIDDEN

    with suppress(paramiko.SSHException, EOFError):  # the machine has closed the connection
        _send_key(transport, keys, signer, timeout_s)
    if transport.is_authenticated():
        return KeyResult.ACCEPTED
    if signer.failure:
        return signer.failure

    # sshd disconnects after MaxAuthTries keys. If it does so at the first key, something else is wrong.
    earlier_attempts = keys.list_sources(KeyResult.REFUSED, KeyResult.NOT_SIGNED, KeyResult.NOT_ENOUGH)
    if not transport.is_active() and not earlier_attempts:
        raise EOFError
    if not signer.has_begun:
        return KeyResult.NOT_OFFERED

    answer = transport.get_exception()
    if isinstance(answer, PartialAuthentication):
        if "keyboard-interactive" in answer.allowed_types:
            _ask_for_second_factor(transport, keys)
        return KeyResult.ACCEPTED if transport.is_authenticated() else KeyResult.NOT_ENOUGH
    return KeyResult.REFUSED


def _accepts_rsa(transport: paramiko.Transport) -> bool:
    """Return False if the machine's list of algorithms lacks RSA. paramiko would end the connection at such a key.

    The list follows the handshake, and paramiko has no event for its arrival. An old server sends none.
    """
    deadline = time.monotonic() + ALGORITHMS_TIMEOUT_S
    while not (extensions := getattr(transport, "server_extensions", {})) and time.monotonic() < deadline:
        transport.join(POLL_S)  # its thread receives the list
    algorithms = extensions.get("server-sig-algs")
    return not algorithms or not {b"rsa-sha2-256", b"rsa-sha2-512"}.isdisjoint(algorithms.split(b","))


def _send_key(transport: paramiko.Transport, keys: KeyRing, signer: "_Signer", timeout_s: float) -> None:
    """Send the key, and wait for the answer. Raises TimeoutError if the machine is silent."""
    answered = threading.Event()
    transport.auth_publickey(keys.options.user, signer, answered)
    if not answered.wait(timeout_s) and signer.has_begun:
        # The time that the agent takes to sign does not count, so the limit starts again when it has finished.
        signer.finished.wait()
        answered.wait(signer.finished_at + timeout_s - time.monotonic())

    # Tailscale SSH, for example, holds a login until a person has opened a link. A manual run shows it, and waits.
    keys.banner = _read_banner(transport) or keys.banner
    if not answered.is_set() and "https://" in keys.banner and not keys.options.is_unattended:
        timeout_s = keys.agent.timeout_s
        limit = format_duration(timeout_s)
        logger.warning("waiting up to %s for the login to %s, which says: %s", limit, keys.options.host, keys.banner)
        answered.wait(timeout_s)

    if not answered.is_set():
        raise TimeoutError(f"no answer to the login within {format_duration(timeout_s)}")


def _read_banner(transport: paramiko.Transport) -> str:
    """Return the machine's message on one line, so that no part of it can pass for a hint of homelab."""
    # Transport.get_banner() returns nothing once the machine has disconnected.
    banner = getattr(transport.auth_handler, "banner", None) or b""
    text = " ".join(banner[:MAX_BANNER_BYTES].decode(errors="replace").split())
    return f"{text}..." if len(banner) > MAX_BANNER_BYTES else text


def _ask_for_second_factor(transport: paramiko.Transport, keys: KeyRing) -> None:
    """Pass the machine's questions to the terminal. A scheduled run succeeds only if there are none."""
    transport.auth_timeout = keys.agent.timeout_s
    with suppress(paramiko.SSHException):
        transport.auth_interactive_dumb(keys.options.user, (lambda *_: []) if keys.options.is_unattended else None)


class _Signer(paramiko.PKey):
    """An offer in the form that paramiko takes. paramiko asks for the signature from the connection's thread."""

    def __init__(self, offer: Offer) -> None:
        super().__init__()
        self._offer = offer
        self.has_begun = False
        """Whether paramiko has asked for the signature."""
        self.finished = threading.Event()
        self.finished_at = 0.0
        self.failure: KeyResult | None = None

    def get_name(self) -> str:
        return get_key_type(self._offer.public)

    def asbytes(self) -> bytes:
        return self._offer.public

    def sign_ssh_data(self, data: bytes, algorithm: str | None = None) -> paramiko.Message:
        """Return the signature, or an empty one, which the machine refuses. An exception would end the connection."""
        self.has_begun = True
        try:
            return paramiko.Message(self._offer.sign(data, (algorithm or "").removesuffix(CERTIFICATE_SUFFIX)))
        except OSError as error:
            self.failure = KeyResult.NOT_APPROVED if isinstance(error, TimeoutError) else KeyResult.NOT_SIGNED
            return paramiko.Message()
        finally:
            self.finished_at = time.monotonic()
            self.finished.set()
