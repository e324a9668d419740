"""The API token that `init` has made, which goes last, and the other tokens, which stay."""

from __future__ import annotations

import itertools
import shlex
from collections.abc import Iterator
from contextlib import suppress

from homelab.clients.proxmox import api_token
from homelab.clients.proxmox.parsers import rows, text
from homelab.clients.proxmox.ssh_transport import output
from homelab.config import files
from homelab.context import Context
from homelab.errors import HomelabError
from homelab.model.settings import ApiToken, Config


def is_made_by_init(config: Config) -> bool:
    """Does `.env` say that `init` has made its token?"""
    token = config.api.token
    if token is None or config.file is None:
        return False
    try:
        lines = files.read_text(config.file).splitlines()
    except (OSError, UnicodeDecodeError):
        return False
    said = f"made for this file; to remove it, on a node: {shlex.join(api_token.removal(token.token_id))}"
    return any(
        before.startswith("#")
        and before.endswith(said)
        and line.startswith(f"API_TOKEN={token.user}!{token.token_id}=")
        for before, line in itertools.pairwise(lines)
    )


def to_delete(context: Context) -> ApiToken | None:
    """The token of `.env`, if `init` has made it and Proxmox still has it."""
    token = context.config.api.token
    return (
        token if token and is_made_by_init(context.config) and token.token_id in _names(context, token.user) else None
    )


def texts_of_others(context: Context) -> Iterator[str]:
    """Tokens that an earlier `init` may have made; another `.env` may use them."""
    given = context.config.api.token
    names = []
    with suppress(HomelabError):  # only root may look
        names = sorted(filter(api_token.is_of_init, _names(context, api_token.USER)))
    for name in names:
        if given is None or (given.user, given.token_id) != (api_token.USER, name):
            remove = shlex.join(api_token.removal(name))
            yield f"STAYS: the API token {api_token.USER}!{name}, perhaps of another .env; if not, on a node: {remove}"


def _names(context: Context, user: str) -> list[str]:
    """The tokens that this user has in Proxmox. Raises HomelabError."""
    link = next(iter(context.pve.links.values()))
    return [text(row, "tokenid") for row in rows(link.call("GET", f"/access/users/{user}/token"), "list of API tokens")]


def delete(context: Context, token: ApiToken) -> None:
    """Remove a token that `init` has made, as root over SSH or by itself. Raises HomelabError."""
    link = next(iter(context.pve.links.values()))
    removal = api_token.removal(token.token_id)
    try:
        if link.uses_ssh:
            output(link.root, removal)
        else:
            link.call("DELETE", f"/access/users/{token.user}/token/{token.token_id}")
    except HomelabError as error:
        if "no such token" not in error.why:
            what = f"the API token {token.user}!{token.token_id} may be left"
            raise HomelabError(what, str(error), f"on a node: {shlex.join(removal)}") from error
