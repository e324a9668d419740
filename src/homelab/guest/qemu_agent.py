"""Whether a VM has the guest agent of Proxmox, and what that tells of its file systems."""

from __future__ import annotations

from typing import NamedTuple

from homelab.clients.proxmox.client import Proxmox
from homelab.clients.proxmox.parsers import AgentFileSystem
from homelab.errors import FORBIDDEN, HomelabError, Refused
from homelab.model import TAG_KEEP, TAG_UNFINISHED, VmFacts, property_string


def has_agent_enabled(vm: VmFacts) -> bool:
    """Does Proxmox give the VM the port for a guest agent?"""
    option = property_string(vm.config.values.get("agent", "0"))
    return "1" in (option.get(""), option.get("enabled"))


def does_agent_answer(pve: Proxmox, vm: VmFacts) -> bool:
    """True proves that the VM's system is alive; False proves nothing."""
    try:
        pve.agent_interfaces(vm.node, vm.vmid)
    except HomelabError:
        return False
    return True


class AgentAnswer(NamedTuple):
    """What came of asking a VM's guest agent; `file_systems` is empty if it told none."""

    is_missing: bool = False
    file_systems: tuple[AgentFileSystem, ...] = ()


def ask_agent(pve: Proxmox, vm: VmFacts) -> AgentAnswer:
    """One request to the agent of a VM that homelab manages and that has it enabled; none to other VMs.

    If Proxmox does not let the token ask the agent, only a new VM counts as lacking it. Other errors count as present.
    """
    tags = vm.config.tags
    if not vm.is_ours or TAG_KEEP in tags or not has_agent_enabled(vm):
        return AgentAnswer()
    try:
        return AgentAnswer(file_systems=pve.agent_file_systems(vm.node, vm.vmid))
    except Refused as error:
        return AgentAnswer(is_missing=error.status != FORBIDDEN or TAG_UNFINISHED in tags)
    except HomelabError:
        return AgentAnswer()


def lacks_agent(pve: Proxmox, vm: VmFacts) -> bool:
    """See ask_agent."""
    return ask_agent(pve, vm).is_missing
