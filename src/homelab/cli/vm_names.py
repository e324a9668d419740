"""Finds the VMs that the command line names, where that needs Proxmox: only it knows their VMIDs."""

from __future__ import annotations

from contextlib import suppress

from homelab.config import node_names
from homelab.context import Context, opened
from homelab.context.lifecycle import secrets_in
from homelab.errors import CannotBegin, ConfigError, HomelabError, NodeFailed
from homelab.health_checker import VMHealthChecker
from homelab.health_checker.vm_lookup import Inventory, vm_of_node
from homelab.main import Managers
from homelab.model import NodeFacts, Verdict
from homelab.model.settings import Config, RequestByName, Via
from homelab.report import Report
from homelab.runtime.clock import Clock


def with_vmids_looked_up(config: Config, by_name: RequestByName, via: Via, report: Report, clock: Clock) -> Config:
    """As config.with_request, after asking Proxmox for the VMIDs. Raises CannotBegin for an unknown name."""
    silent = Report(is_cron=True)  # the work that follows warns of the same things
    report.hide(*secrets_in(config, silent))
    with opened(config, via, silent, clock, is_dry_run=True) as context:
        vmids = _vmids(context.config, _health(context).inventory())
    try:
        return node_names.with_request(config, by_name, vmids)
    except ConfigError as error:  # which would be reported with "nothing was contacted"
        raise CannotBegin(*error.problems[0]) from error


def named_vm(context: Context, command: str, name: str) -> NodeFacts:
    """The node that the name means; without a VM only if it is certain that it has none.

    Raises CannotBegin for an unknown name, and HomelabError if Proxmox cannot tell.
    """
    config = context.config
    health = _health(context)
    inventory = health.inventory()
    vmids = _vmids(config, inventory)
    number = node_names.node_numbers(config, vmids).get(name.lower())
    if number is None:
        raise CannotBegin(*node_names.unknown_name(config, command, name, vmids))
    if wrong := next((node.problems[0] for node in config.dropped if node.number == number), None):
        raise NodeFailed(*wrong)
    found = health.observe_node(next(node for node in config.nodes if node.number == number), inventory)
    if found.vm is None and found.verdict is not Verdict.ABSENT:
        raise NodeFailed(f"the VM of {found.name} cannot be found", found.reason, found.cure)
    return found


def _health(context: Context) -> VMHealthChecker:
    return Managers.create(context).health


def _vmids(config: Config, inventory: Inventory) -> dict[int, int]:
    """The VMID of each node's VM, by the node's number. If two VMs have its name, neither counts.

    Raises HomelabError if the VMs cannot be listed.
    """
    if inventory.problem:
        raise HomelabError(*inventory.problem)
    found = {}
    for node in config.nodes:
        with suppress(NodeFailed):
            if row := vm_of_node(node, inventory):
                found[node.number] = row.vmid
    return found
