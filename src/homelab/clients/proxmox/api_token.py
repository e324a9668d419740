"""Creates an API token for root@pam, with `pveum` on a node."""

from __future__ import annotations

import re
from itertools import chain, count

from homelab.clients.proxmox.parsers import rows, table, text
from homelab.clients.proxmox.ssh_transport import output
from homelab.clients.ssh.files import Root
from homelab.errors import Misunderstood
from homelab.model.settings import ApiToken, Secret
from homelab.runtime import safe_json

USER = "root@pam"
NAME = "homelab"
AS_JSON = ("--output-format", "json")


def names(root: Root) -> set[str]:
    """Those of the tokens that root@pam has."""
    listed = _json(output(root, ["pveum", "user", "token", "list", USER, *AS_JSON]), "list of API tokens")
    return {text(row, "tokenid") for row in rows(listed, "list of API tokens")}


def free_name(root: Root) -> str:
    """The first free token name: `homelab`, `homelab-2` and so on."""
    taken = names(root)
    numbered = (f"{NAME}-{number}" for number in count(2))
    return next(name for name in chain([NAME], numbered) if name not in taken)


def is_of_init(name: str) -> bool:
    """Has a token the name of those that free_name chooses?"""
    return re.fullmatch(rf"{NAME}(?:-\d+)?", name) is not None


def add(root: Root, name: str) -> ApiToken:
    """Create a token with all of root's privileges. Errors never contain its secret."""
    printed = output(root, ["pveum", "user", "token", "add", USER, name, "--privsep", "0", *AS_JSON])
    secret = text(table(_json(printed, "new API token"), "new API token"), "value")
    if not secret:
        raise Misunderstood("the new API token", "Proxmox' answer has no secret")
    return ApiToken(USER, name, Secret(secret))


def removal(name: str) -> tuple[str, ...]:
    """The command that deletes the token."""
    return ("pveum", "user", "token", "remove", USER, name)


def _json(printed: str, what: str) -> object:
    try:
        return safe_json.read(printed)
    except ValueError:
        raise Misunderstood(what, "the node's answer is no JSON") from None
