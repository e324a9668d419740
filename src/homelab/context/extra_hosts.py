"""Connects to Proxmox nodes that have no block in `.env`, so that a VM on them can be deleted."""

from collections.abc import Collection
from dataclasses import replace

from homelab.clients.proxmox.client import Proxmox
from homelab.clients.proxmox.discovery import find_nodes
from homelab.clients.proxmox.vm_locks import LockWait
from homelab.context.lifecycle import Context, open_trust_store
from homelab.context.prompts import Prompter
from homelab.context.trust import TrustManager
from homelab.errors import join_hints


def connect_extra_hosts(context: Context, names: Collection[str]) -> Context:
    """Return a context in which each of these Proxmox nodes is either connected or listed in `unreached`."""
    missing = sorted(set(names) - context.pve.links.keys() - context.unreached.keys())
    if not missing:
        return context
    config = context.config
    report = context.report
    clock = context.marker.clock
    reached = next(node for node in config.hosts if node.name in context.pve.links)
    first_free = max(node.number for node in config.nodes) + 1
    blocks = tuple(
        reached._replace(number=number, name=name, host=None, fingerprint=None)
        for number, name in enumerate(missing, first_free)
    )
    prompter = None if context.is_dry_run else Prompter(report)
    found = find_nodes(
        replace(config, nodes=(reached, *blocks)),  # the reached node knows the addresses of the others
        via=context.pve.link(reached.name).via,
        shells=context.shells,
        on_fallback=report.fallback,
        clock=clock,
        certificates=TrustManager(open_trust_store(report), prompter, context.is_dry_run),
    )
    links = {**context.pve.links, **{name: link for name, link in found.links.items() if name in missing}}
    block_hint = "If the node needs connection settings of its own, give it a block in .env."
    problems = {
        name: problem._replace(cure=join_hints(problem.cure, block_hint))
        for name, problem in found.problems.items()
        if name in missing
    }
    return replace(
        context,
        pve=Proxmox(links, clock, context.marker.write, LockWait(context.clock, report.progress)),
        unreached={**context.unreached, **problems},
    )
