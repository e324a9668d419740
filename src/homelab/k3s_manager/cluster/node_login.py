"""Logs in to the machine of any Node: a VM of ours, or one outside of `.env`."""

from __future__ import annotations

from homelab.clients.ssh.shell import Shell
from homelab.context import Context
from homelab.guest.login import Guests
from homelab.model import K3sNode, NodeFacts
from homelab.model.settings import is_address


def log_in_to_member(context: Context, guests: Guests, node: K3sNode, own: NodeFacts | None) -> Shell:
    """`own` is the node of `.env` whose VM it is, if there is one. Raises HomelabError."""
    if own:
        return guests.login(own.config, own.found)
    config = context.config
    known = [one for one in node.addresses if one in config.k3s.existing_servers]
    address = next(iter([*known, *filter(is_address, node.addresses)]), node.name)
    shell = context.shells.server(address, config.ssh.guest_port, config.guest.user)
    shell.connect()
    return shell
