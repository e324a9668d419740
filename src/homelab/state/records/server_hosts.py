"""The journal entries that say on which Proxmox host each k3s server was last seen."""

from typing import NamedTuple

from homelab.model import VmFacts
from homelab.state.journal import Journal

HOST_SEEN = "server-host-seen"


class LastHost(NamedTuple):
    host: str
    generation: str
    """The VM's vmgenid on that host."""


def find_last_host(journal: Journal, vm: VmFacts) -> LastHost | None:
    entry = journal.latest((HOST_SEEN,), uuid=vm.config.uuid)
    return LastHost(str(entry.get("host", "")), str(entry.get("generation", ""))) if entry else None


def record_host(journal: Journal, vm: VmFacts) -> None:
    """Record the VM's present host if it has changed. Raises Failed."""
    if find_last_host(journal, vm) != LastHost(vm.node, vm.config.generation):
        journal.note(HOST_SEEN, uuid=vm.config.uuid, host=vm.node, generation=vm.config.generation)
