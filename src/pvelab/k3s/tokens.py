"""Join tokens of k3s: how they are read, what they prove, and the short-lived ones made by `k3s token create`."""

from __future__ import annotations

import hashlib
import re
import secrets
from dataclasses import dataclass, field
from enum import Enum

_PREFIX = "K10"
_HASH_LENGTH = 64
_BOOTSTRAP = re.compile(r"([a-z0-9]{6})\.([a-z0-9]{16})")


class TokenProblem(Exception):
    """A token cannot be parsed. The message is that of k3s."""


class Role(Enum):
    """The role that a token grants. A server token also joins agents."""

    SERVER = "server"
    AGENT = "agent"


@dataclass(frozen=True, slots=True)
class Token:
    """A parsed token. Without a CA hash, the cluster is not verified."""

    ca_hash: str
    password: str


def parse_token(text: str) -> Token:
    """Parse K10HASH::USER:PASSWORD, a bare password, or a bootstrap token. Raises TokenProblem."""
    if not text:
        raise TokenProblem("token must not be empty")
    if not text.startswith(_PREFIX):
        return Token("", text)
    ca_hash, _, credentials = text.removeprefix(_PREFIX).partition("::")
    if len(ca_hash) not in (0, _HASH_LENGTH):
        raise TokenProblem("invalid token CA hash length")
    password = credentials if _BOOTSTRAP.fullmatch(credentials) else credentials.partition(":")[2]
    if not password:
        raise TokenProblem("invalid token format")
    return Token(ca_hash, password)


def is_bootstrap_token(text: str) -> bool:
    """Return whether a token, with or without its CA hash, comes from `k3s token create`."""
    return _BOOTSTRAP.fullmatch(text.rpartition(":")[2]) is not None


def ca_hash(certificate_pem: bytes) -> str:
    """Return the hash between K10 and the two colons, for a self-signed cluster CA."""
    return hashlib.sha256(certificate_pem).hexdigest()


@dataclass(frozen=True, slots=True)
class BootstrapToken:
    """An agent token with an expiry time in Unix seconds."""

    id: str
    secret: str
    description: str
    expires_at: float


@dataclass(slots=True)
class Tokens:
    """The tokens that a cluster accepts."""

    ca_hash: str
    server_password: str = field(default_factory=lambda: secrets.token_hex(16))
    agent_password: str = ""
    bootstrap: dict[str, BootstrapToken] = field(default_factory=dict)

    @property
    def server_token(self) -> str:
        """The content of server/token: joins servers and agents."""
        return self.full(f"server:{self.server_password}")

    @property
    def agent_token(self) -> str:
        """The content of server/agent-token: the server token unless one was set for agents."""
        return self.full(f"node:{self.agent_password}") if self.agent_password else self.server_token

    def full(self, credentials: str) -> str:
        """A token with its CA hash."""
        return f"{_PREFIX}{self.ca_hash}::{credentials}"

    def create(self, ttl_s: float, description: str, now: float) -> BootstrapToken:
        """Create an agent token that expires after `ttl_s`."""
        made = BootstrapToken(secrets.token_hex(3), secrets.token_hex(8), description, now + ttl_s)
        self.bootstrap[made.id] = made
        return made

    def role_of(self, token: Token, now: float) -> Role | None:
        """Return the role that a token grants, or None if it is unauthorized (401)."""
        self.tidy(now)
        if token.password == self.server_password:
            return Role.SERVER
        id_, _, secret = token.password.partition(".")
        is_short_lived = id_ in self.bootstrap and self.bootstrap[id_].secret == secret
        return Role.AGENT if is_short_lived or token.password == (self.agent_password or None) else None

    def tidy(self, now: float) -> None:
        """Delete expired tokens, as the token cleaner does."""
        self.bootstrap = {id_: token for id_, token in self.bootstrap.items() if token.expires_at > now}
