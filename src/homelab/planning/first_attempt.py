"""Decides which VMs still get edits of `.env` at once, because no run has managed to put them into service. Pure."""

from homelab.model import MEMBER_TAGS, TAG_KEEP, Action, K3sFacts, NodeFacts, NodePlan, VmConfig
from homelab.model.settings import NodeConfig, Request
from homelab.state import vm_notes

RESET_WHEN_REMOVED = ("NETWORK_IFACES", "CLOUD_IP_CONFIG", "VM_CPU_TYPE")


def has_never_answered(vm_config: VmConfig) -> bool:
    """Return True if the VM's notes say that homelab created it and has never logged in, from any machine."""
    record = vm_notes.read(vm_config)
    return record.is_key_unseen and not (
        record.unfinished_rebuild or record.cluster_ca_hash or MEMBER_TAGS & record.tags
    )


def is_first_attempt(node: NodeFacts) -> bool:
    """Return True if the VM was never finished, or was finished without a login because it had no cluster to join."""
    return node.vm is not None and (node.is_incomplete or has_never_answered(node.vm.config))


def takes_corrections(node: NodePlan, k3s_facts: K3sFacts, request: Request) -> bool:
    """Return True if this run may restart the VM with other settings, without a question, a drain or a rollback."""
    facts = node.facts
    if not is_first_attempt(facts) or node.action not in (Action.FINISH, Action.KEEP) or not node.ends_running:
        return False

    vm = facts.found
    is_left_alone = node.problem or vm.status.lock or vm.status.is_ha_managed or TAG_KEEP in vm.config.tags
    has_other_work = request.is_restore or request.for_vm(node.config.number).has_operation
    if is_left_alone or has_other_work or request.is_unattended:
        return False

    # While k3s cannot be asked, any VM that homelab has logged in to may be a Ready node.
    may_be_ready = k3s_facts.has_ready(vm) or (k3s_facts.failed_to_answer and not has_never_answered(vm.config))
    return not may_be_ready


def with_removed_keys(block: NodeConfig) -> NodeConfig:
    """Return the block as if it stated the default for each key that was removed from `.env`.

    A VM that is in service would keep its own value instead.
    """
    removed = [(name, "") for name in RESET_WHEN_REMOVED if block.last_applied(name) and not block.states(name)]
    return block._replace(stated=(*block.stated, *removed))
