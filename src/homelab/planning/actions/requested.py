"""Plans or refuses an operation that was requested for one VM: a rebuild, `undo` or `data-disk`. Pure."""

from homelab.errors import Problem, join_hints, run_hint
from homelab.model import (
    GRACE_AFTER_BOOT_S,
    TAG_KEEP,
    Action,
    Guard,
    NodeFacts,
    NodePlan,
    Rule,
    Verdict,
)
from homelab.planning.actions.down_vm import describe_overridden, describe_uptime, has_just_booted
from homelab.planning.downtime import start_hint
from homelab.planning.guards.rules import combine_guards
from homelab.planning.os_disks.attached_os import describe_detaching, find_attached_os_disks
from homelab.planning.specification.data_disk import has_restored_data_disk, uses_data_disk
from homelab.runtime.invocation import command
from homelab.state import vm_notes


def plan_requested_rebuild(node: NodeFacts, asked: str = "rebuild requested", *, is_forced: bool) -> NodePlan:
    """Plan `rebuild`, with or without --force. The guards apply, but the rules for VMs that are down do not."""
    if not node.is_changeable:
        return _plan_refusal(node, node.reason, node.cure)

    # `evaluate_guards` has already taken out the guards that --force overrides. The rest, such as etcd's quorum, stay.
    blockers = node.guards if is_forced else (*_find_overridable_guards(node), *node.guards)
    if blockers and node.lost_disks and not is_forced:
        return _plan_refusal(node, node.lost_disks.problem.what, node.lost_disks.problem.cure)
    if blockers:
        return _plan_refusal(node, *combine_guards(blockers))
    rule = Rule.FORCED if is_forced else Rule.ASKED
    return NodePlan(node, Action.REPLACE, f"{node.reason}; {asked}{describe_overridden(node)}", rule=rule)


def _find_overridable_guards(node: NodeFacts) -> tuple[Guard, ...]:
    """Return the reasons to keep the VM that only --force overrides."""
    soft_guards = []
    force_hint = run_hint("To rebuild the VM anyway, run:", command("rebuild", node.config.vm_name, "--force"))

    # The cure for a stop is to start the VM first. A restored VM must not start, and its cure is this rebuild.
    can_start = not (node.has_stale_etcd_data or has_restored_data_disk(node.found.config))
    if node.is_stopped_on_purpose and can_start:
        soft_guards.append(Guard(f"it was {node.reason}", join_hints(node.cure, force_hint)))
    elif vm_notes.read(node.found.config).is_kept_by_user:
        cure = join_hints(f"Remove the tag {TAG_KEEP} from VM {node.found.vmid} in Proxmox.", force_hint)
        soft_guards.append(Guard(f"it has the tag {TAG_KEEP}", cure))

    if node.is_down and has_just_booted(node):  # Proxmox may be about to start it
        minutes = GRACE_AFTER_BOOT_S // 60
        cure = join_hints(f"Wait until the host has been up for {minutes} minutes.", force_hint)
        soft_guards.append(Guard(f"its host has just booted ({describe_uptime(node)})", cure))
    return tuple(soft_guards)


def plan_stuck(node: NodeFacts) -> NodePlan:
    """Plan the rebuild of a VM that is stuck on boot, unless its state has changed since the run decided on that."""
    if node.verdict is not Verdict.JOINING:
        return NodePlan(node, Action.KEEP if node.verdict is Verdict.HEALTHY else Action.NOTHING, node.reason)
    node_plan = plan_requested_rebuild(node, is_forced=False)
    if node_plan.action is not Action.REPLACE:
        return node_plan
    return NodePlan(node, Action.REPLACE, "it was stuck on boot, and a restart did not help", rule=Rule.STUCK)


def plan_undo(node: NodeFacts) -> NodePlan:
    """Plan to boot the VM from its most recent previous OS disk, unless a guard prevents it.

    A pending rebuild is abandoned if it has not swapped the OS disk yet, or is still copying from the old one. No
    guard applies to that, because the VM only returns to the state that it was in before.
    """
    verb = "roll back"
    pending = node.past.unfinished_rebuild
    if pending and (pending.copies_from_old_disk or pending.is_old_disk_in_slot(node.found.config)):
        return NodePlan(node, Action.UNDO, "an earlier rebuild is unfinished")

    record = vm_notes.read(node.found.config)
    if record.os_disk_for_undo is None:
        if attached := find_attached_os_disks(record, disks=()):  # only a detached disk counts as the previous OS
            why = f"its previous OS disk seems to be attached as {attached[0].drive.key}"
            return _plan_refusal(node, why, describe_detaching(node.found, attached), verb)
        return _plan_refusal(node, "it has no previous OS disk", "", verb)

    if node.has_stale_etcd_data:
        why = "it was restored from a backup or snapshot, and its previous OS would start k3s with stale etcd data"
        cure = run_hint(
            "To rebuild it so that it joins as a new etcd member, run:", command("rebuild", node.config.vm_name)
        )
        return _plan_refusal(node, why, cure, verb)
    if node.guards:
        why, cure = combine_guards(node.guards)
        return _plan_refusal(node, why, cure, verb)
    if not node.is_changeable:
        return _plan_refusal(node, node.reason, node.cure, verb)
    return NodePlan(node, Action.UNDO, "it returns to its previous OS")


def plan_data_disk(node: NodeFacts) -> NodePlan:
    """Plan to move the k3s data of a running VM to a data disk while the VM keeps running.

    The verdict UNKNOWN alone is no reason to refuse. A restored VM has it, and this command is how the user keeps it.
    """
    verb = "add a data disk to"
    if node.verdict is Verdict.UNKNOWN:
        if not node.found.is_running:  # starting it may be unsafe
            return _plan_refusal(node, node.reason, node.cure, verb)
        if node.has_stale_etcd_data and not node.is_changeable:  # a restored server that must not join as it is
            return _plan_refusal(node, node.reason, node.cure, verb)

    if uses_data_disk(node.found.config):
        reason = "its k3s data is already on a data disk"
        is_joining = node.verdict is Verdict.JOINING
        return NodePlan(node, Action.KEEP, node.reason if is_joining else reason, note="it has a data disk")
    if not node.found.is_running:
        return _plan_refusal(node, node.reason, join_hints(start_hint([node]), "Then try again."), verb)
    if not node.is_changeable:
        return _plan_refusal(node, node.reason, node.cure, verb)
    return NodePlan(node, Action.MOVE_DATA, "its k3s data moves to a separate data disk")


def plan_nothing_to_change(node: NodeFacts, verb: str) -> NodePlan:
    """Refuse an operation that needs an existing VM, instead of creating the VM as an ordinary run would."""
    name = node.config.vm_name
    problem = Problem(f"cannot {verb} VM {name}", node.reason, run_hint("To create it, run:", command("run", name)))
    return NodePlan(node, Action.NOTHING, node.reason, problem, rule=Rule.ASKED)


def _plan_refusal(node: NodeFacts, why: str, cure: str, verb: str = "rebuild") -> NodePlan:
    """Refuse a requested operation. A running VM is kept, and so may still join k3s, unless joining would do harm."""
    problem = Problem(f"cannot {verb} {node.vm_title}", why, cure)
    action = Action.KEEP if _may_join(node) else Action.NOTHING
    return NodePlan(node, action, why, problem, rule=Rule.ASKED)


def _may_join(node: NodeFacts) -> bool:
    if not node.found.is_running:
        return False
    if node.has_stale_etcd_data:  # it would undo writes to the cluster
        return False
    return node.found.config.name.lower() == node.config.vm_name  # otherwise it would join under the wrong name
