"""Reads from a host's log whether its OOM killer has ended a VM. Proxmox logs no task for that."""

import re

from homelab.clients.proxmox.ssh_transport import node_command_error
from homelab.clients.ssh import checked
from homelab.context import Context
from homelab.errors import or_none
from homelab.model import NodeFacts, Verdict

OOM_KILL = re.compile("OOM killer|oom-kill")
"""What systemd logs for the unit VMID.scope, in which Proxmox runs the VM's QEMU."""


def add_oom_kill(context: Context, node: NodeFacts) -> NodeFacts:
    """Return the facts with what the log says, if a scheduled run finds that the VM has crashed. It needs root SSH."""
    started_at = node.power.last_vm_start_time
    has_crashed = node.verdict is Verdict.STOPPED and not node.power.was_switched_off
    if not (has_crashed and started_at and context.config.request.is_unattended) or node.power.host_booted_after_vm:
        return node
    vm = node.found
    command = ["journalctl", "-u", f"{vm.vmid}.scope", "--since", f"@{started_at}", "-o", "cat", "--no-pager"]
    log = or_none(lambda: checked.output(context.pve.root(vm.node), command, node_command_error)) or ""
    return node._replace(power=node.power._replace(was_killed_for_memory=bool(OOM_KILL.search(log))))
