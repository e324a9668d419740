"""Records whether a VM's OS has responded in this run, from which later runs tell how long it has hung."""

from contextlib import suppress

from homelab.context import Context
from homelab.errors import Failed
from homelab.guest.access.qemu_agent import AgentStatus
from homelab.model import NodeFacts, VmFacts
from homelab.state.records import hangs, silent_boots


def record_alive(context: Context, vm: VmFacts, agent: AgentStatus) -> None:
    """Record that the VM does not hang, and whether it has a guest agent whose silence would mean something."""
    with suppress(Failed):  # a healthy run does not depend on a writable journal
        hangs.record_state(context.journal, vm, is_hung=False)
        silent_boots.record_answer(context.journal, vm)
        if agent.file_systems:
            hangs.record_agent(context.journal, vm)


def record_failure(context: Context, facts: NodeFacts, vm: VmFacts, *, is_unanswered: bool) -> None:
    """Record whether a VM that has failed hangs. `is_unanswered` means that it has not answered a login.

    The time during which QEMU is blocked does not count, because the guest cannot recover meanwhile.
    """
    is_interrupted = context.interruption.is_requested
    is_hung = is_unanswered and (facts.is_silent or facts.has_blocked_disks) and not vm.status.is_qemu_blocked

    with suppress(Failed):  # the failure may be that the journal cannot be written
        hangs.record_state(context.journal, vm, is_hung=is_hung)
        # A VM with blocked disks has accepted a login, so its OS has booted. An interrupted run proves nothing.
        if facts.has_blocked_disks or not (is_unanswered or is_interrupted):
            silent_boots.record_answer(context.journal, vm)
