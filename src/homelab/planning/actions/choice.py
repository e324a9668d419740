"""Chooses the action for one VM, from what was requested, what is unfinished and the state of the VM. Pure."""

from homelab.errors import Problem, join_hints, run_hint
from homelab.model import (
    Action,
    K3sFacts,
    NodeFacts,
    NodePlan,
    Rebuild,
    Rule,
    Verdict,
)
from homelab.model.settings import Config, Operation, VmRequest
from homelab.planning.actions.down_vm import has_just_booted, keep_tag_reason, plan_down_vm, plan_guarded
from homelab.planning.actions.requested import (
    plan_data_disk,
    plan_nothing_to_change,
    plan_requested_rebuild,
    plan_stuck,
    plan_undo,
)
from homelab.planning.guards.proxmox import describe_user_hardware
from homelab.planning.specification.data_disk import uses_data_disk
from homelab.runtime.invocation import command
from homelab.state.legacy.replacements import resume_recreation


def plan_node(node: NodeFacts, config: Config, k3s_facts: K3sFacts, *, is_power_cut: bool) -> NodePlan:
    """Return the plan for one VM. The first case that applies decides."""
    request = config.request.for_vm(node.config.number)
    if not node.config.is_enabled:
        return _plan_disabled(node, is_named=request.has_operation)
    if node.verdict is Verdict.UNFINISHED and node.past.claimed_by:
        return _plan_claimed(node)
    if disk_operation := _plan_disk_operation(node, request):
        return disk_operation
    if resumption := _plan_resumption(node, request, k3s_facts):
        return resumption
    if request.operation is Operation.REBUILD_STUCK:
        return plan_stuck(node)
    if request.has_operation and node.vm:
        request_reason = "rebuild requested" if request.is_named else "a newer image is available"
        return plan_requested_rebuild(node, request_reason, is_forced=request.force)
    if k3s_facts.is_stopped_on_purpose and not node.is_stopped_on_purpose:  # a stopped VM has its own reason
        return NodePlan(node, Action.NOTHING, "the k3s servers that it needs are stopped on purpose")
    return _plan_by_verdict(node, config, k3s_facts, is_power_cut=is_power_cut)


def _plan_disabled(node: NodeFacts, *, is_named: bool) -> NodePlan:
    """Leave a disabled node alone. That is a problem only if a command asks for work on its VM."""
    setting = f"{node.config.key('NODE_ENABLED')}=0"
    reason = f"{node.reason}; {setting}" if node.vm else f"disabled in .env ({setting})"
    node_plan = NodePlan(node, Action.NOTHING, reason)
    if not is_named:
        return node_plan
    cure = f"Set {node.config.key('NODE_ENABLED')}=1 in .env first."
    return node_plan._replace(problem=Problem(f"cannot rebuild {node.vm_title}", reason, cure))


def _plan_claimed(node: NodeFacts) -> NodePlan:
    """Leave the VM to a run on another machine, which is creating it and could not take the cluster lock."""
    problem = Problem(
        f"{node.vm_title} is left unchanged",
        f"another run is creating it: {node.past.claimed_by}",
        join_hints(
            "Wait until that run has finished.",
            "If it was killed, try again after the time shown, or remove the line 'homelab: being made by "
            "...' from the VM's notes.",
        ),
    )
    return NodePlan(node, Action.NOTHING, problem.why, problem)


def _find_pending_rebuild(node: NodeFacts) -> Rebuild | None:
    return node.past.unfinished_rebuild if node.verdict is Verdict.UNFINISHED else None


def _plan_disk_operation(node: NodeFacts, request: VmRequest) -> NodePlan | None:
    """Plan `undo` or `data-disk`. Return None if neither is requested, or if unfinished work comes first."""
    pending_rebuild = _find_pending_rebuild(node)
    match request.operation:
        case Operation.UNDO if node.verdict is Verdict.ABSENT:
            return plan_nothing_to_change(node, "roll back")
        case Operation.UNDO if pending_rebuild and not pending_rebuild.installs_new_os:
            return None  # finishing the interrupted undo is what the user wants
        case Operation.UNDO if node.vm:
            return plan_undo(node)
        case Operation.ADD_DATA_DISK if node.verdict is Verdict.ABSENT:
            return plan_nothing_to_change(node, "add a data disk to")
        case Operation.ADD_DATA_DISK if node.vm and pending_rebuild is None:
            return plan_data_disk(node)
    return None


def _plan_resumption(node: NodeFacts, request: VmRequest, k3s_facts: K3sFacts) -> NodePlan | None:
    """Plan the rest of an interrupted rebuild or rollback. Return None if there is none."""
    if not request.has_operation and _is_still_due(node):  # a new request replaces the earlier run's intention
        return NodePlan(node, Action.REPLACE, "an earlier rebuild is unfinished")

    pending_rebuild = _find_pending_rebuild(node)
    if pending_rebuild is None:
        return None
    if _is_copying(node, pending_rebuild, k3s_facts):
        return NodePlan(node, Action.REPLACE, "an earlier rebuild is unfinished")
    operation = "rebuild" if pending_rebuild.installs_new_os else "rollback"
    return NodePlan(node, Action.FINISH, f"an earlier {operation} is unfinished")


def _is_still_due(node: NodeFacts) -> bool:
    """Return True if the VM runs its old OS only because a run was interrupted during or after data migration."""
    if not node.past.is_moving_data_for_rebuild:
        return False
    if not node.found.is_running:  # the rules for a VM that is down decide
        return False
    if node.verdict is Verdict.UNKNOWN or not node.is_changeable:  # its guards may not have been assessed
        return False
    if node.guards or keep_tag_reason(node):  # something has come to speak against the rebuild
        return False

    pending_rebuild = node.past.unfinished_rebuild
    return pending_rebuild is None or pending_rebuild.is_old_disk_in_slot(node.found.config)


def _is_copying(node: NodeFacts, rebuild: Rebuild, k3s_facts: K3sFacts) -> bool:
    """Return True if a run was interrupted before the new OS had copied the data from the old disk.

    The VM may have to restart in that case. If someone has repaired the old OS and its Node is Ready, that OS is kept.
    """
    config = node.found.config
    if rebuild.is_old_disk_in_slot(config) and k3s_facts.has_ready(node.found):
        return False
    if rebuild.copies_host_paths:
        return True
    return rebuild.copies_data and not uses_data_disk(config)  # the data disk is in use once the copy is complete


def _plan_by_verdict(node: NodeFacts, config: Config, k3s_facts: K3sFacts, *, is_power_cut: bool) -> NodePlan:
    """Plan a node from the state of its VM, when no requested operation or pending rebuild applies."""
    match node.verdict:
        case Verdict.UNREACHABLE if node.may_be_off:
            return NodePlan(node, Action.NOTHING, node.reason)
        case Verdict.UNREACHABLE | Verdict.UNKNOWN:
            what = f"{node.vm_title} is left unchanged" if node.vm else f"{node.label}: no changes were made"
            return NodePlan(node, Action.NOTHING, node.reason, Problem(what, node.reason, node.cure))
        case Verdict.HEALTHY | Verdict.JOINING:
            return NodePlan(node, Action.KEEP, node.reason)
        case Verdict.ABSENT:
            return _plan_absent(node, k3s_facts, is_unattended=config.request.is_unattended)
        case Verdict.UNFINISHED:
            return _plan_unfinished(node)

    node_plan = plan_down_vm(node, config, k3s_facts, is_power_cut=is_power_cut)
    # A VM that is kept off, or whose host has just booted, is not rebuilt even if an earlier run had begun that.
    return resume_recreation(node_plan, k3s_facts) if node_plan.rule not in (Rule.CHOICE, Rule.GRACE) else node_plan


def _plan_absent(node: NodeFacts, k3s_facts: K3sFacts, *, is_unattended: bool) -> NodePlan:
    """Plan to create the VM, unless a Ready Node has its name: that may be this VM, renamed in Proxmox.

    While the cluster is down, a new VM could not join, and would take the name and VMID that a restore needs. An
    unattended run then only finishes a replacement that has begun.
    """
    name = node.config.vm_name
    if is_unattended and k3s_facts.failed_to_answer and not node.past.replacing:
        why = "scheduled runs create no VM while the k3s cluster is down"
        cure = run_hint("To bring the cluster back, run:", command("recover"))
        return NodePlan(node, Action.NOTHING, why, Problem(f"VM {name} is missing", why, cure))

    k3s_node = k3s_facts.node(name)
    if k3s_node is None or not k3s_node.is_ready:
        return NodePlan(node, Action.CREATE, node.reason)
    problem = Problem(
        f"{node.label}: cannot create the VM",
        f"{node.reason}, but k3s has a Ready node with that name",
        join_hints(
            run_hint("To see which machine that is, run:", f"kubectl get node {name} -o wide"),
            f"If you renamed the VM, rename it back or set {node.config.key('VM_NAME')} to its new name.",
            "If you have just deleted the VM, try again in a minute.",
        ),
    )
    return NodePlan(node, Action.NOTHING, problem.why, problem)


def _plan_unfinished(node: NodeFacts) -> NodePlan:
    """Plan a VM whose creation was interrupted. It is finished, or deleted and created again if it has never run."""
    if (keep_reason := keep_tag_reason(node)) and not node.found.is_running:
        return NodePlan(node, Action.NOTHING, keep_reason)
    if node.found.status.is_running_or_paused or not node.power.has_never_run:
        return NodePlan(node, Action.FINISH, node.reason)

    guarded_options = {*describe_user_hardware(node.found, None), "protection"} & node.found.config.values.keys()
    if guarded_options & node.config.option_names:
        return NodePlan(node, Action.FINISH, node.reason)  # it already has VM_OPTIONS that forbid deleting it
    if node.guards:
        return plan_guarded(node)
    # The only lock that passes the guards is that of an interrupted creation, and such a VM cannot start.
    if has_just_booted(node) and not node.found.status.lock:
        return NodePlan(node, Action.FINISH, f"{node.reason}; nothing is deleted on a host that has just booted")
    return NodePlan(node, Action.REPLACE, f"{node.reason}; it never booted, so it is deleted and created again")
