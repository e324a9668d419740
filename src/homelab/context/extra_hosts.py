"""Connects to Proxmox hosts that have no block in `.env`, because a host needs no VM to matter."""

from collections.abc import Collection
from dataclasses import replace

from homelab.clients.proxmox.client import Proxmox
from homelab.clients.proxmox.discovery import DiscoveredNodes, NodeFinder
from homelab.clients.proxmox.dry_run import DryRunProxmox
from homelab.clients.proxmox.vm_locks import LockWait
from homelab.context.lifecycle import Context, open_trust_store
from homelab.context.prompts import Prompter
from homelab.context.trust import TrustManager


def connect_extra_hosts(context: Context, names: Collection[str]) -> Context:
    """Return a context in which each of these Proxmox hosts is either connected or listed in `unreached`."""
    if set(names) <= {*context.pve.links, *context.unreached}:
        return context
    report = context.report
    clock = context.cluster_lock.clock
    prompter = None if context.is_dry_run else Prompter(report)
    trust = TrustManager(open_trust_store(report), prompter, context.is_dry_run)
    known = DiscoveredNodes(context.config, context.pve.links, context.cluster, context.unreached, context.silent)
    found = NodeFinder(context.via, context.shells, report.fallback, clock, trust).add_members(known, names)
    client_type = DryRunProxmox if context.is_dry_run else Proxmox
    pve = client_type(found.links, clock, context.cluster_lock, LockWait(context.clock, report.note))
    pve.listed_vms = context.pve.listed_vms
    pve.abandoned = context.pve.abandoned
    return replace(context, pve=pve, unreached=found.problems, silent=found.silent)
