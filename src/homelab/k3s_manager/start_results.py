"""Records whether a VM that a scheduled run has started became Ready, which decides whether it may be rebuilt."""

from contextlib import suppress

from homelab.clients.ssh.host_keys import UnknownHostKey
from homelab.context import Context
from homelab.context.signs import LeftAlone
from homelab.errors import ChangedIdentity, Failed, HomelabError
from homelab.k3s_manager.manager import K3sManager
from homelab.model import NodePlan, VmFacts
from homelab.state import journal


def record_ready(context: Context, plan: NodePlan, vm: VmFacts) -> None:
    """Record that the VM is Ready, if an earlier run has given up waiting for that."""
    name = plan.config.vm_name
    starts = journal.read_unattended_starts(context.journal, name, vm.config)
    if starts and starts[-1].was_futile:
        with suppress(Failed):  # a healthy run does not depend on a writable journal
            journal.record_late_readiness(context.journal, name, vm.config.uuid)


def record_failure(context: Context, k3s: K3sManager, plan: NodePlan, vm: VmFacts, error: HomelabError) -> None:
    """Record that this run has started the VM in vain. Record nothing if the run could not watch it."""
    name = plan.config.vm_name
    starts = journal.read_unattended_starts(context.journal, name, vm.config)
    is_started_now = len(starts) > len(plan.facts.past.unattended_starts)
    if not is_started_now or isinstance(error, LeftAlone | ChangedIdentity | UnknownHostKey):
        return

    with suppress(Failed):  # without the record, the VM is only started again
        cluster = k3s.observe()
        if not cluster.is_wanted or cluster.has_ready(vm):
            return
        k3s_node = cluster.node_of(vm)
        journal.record_futile_start(
            context.journal,
            name,
            vm.config.uuid,
            has_stopped=context.pve.vm_status(vm.node, vm.vmid).status == "stopped",
            not_ready_since=k3s_node.not_ready_since if k3s_node else None,
        )
