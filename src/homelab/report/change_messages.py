"""Describes the plan's changes, whichever settings they belong to. Pure."""

from collections.abc import Iterable, Iterator, Sequence

from homelab.errors import run_hint
from homelab.model import NodePlan, Outcome, OutcomeKind, Plan, Status
from homelab.model.change import Approval, Change, Impact
from homelab.model.plan import VmChange
from homelab.runtime.invocation import command

CLUSTER = "k3s"
"""The name under which results for the whole cluster are reported."""
MAX_PADDED_WIDTH = 40
"""One long value must not push the keys of all other changes off the screen."""
IMPACT_VERBS = {
    Impact.NONE: "update",
    Impact.K3S_RESTART: "restart k3s",
    Impact.VM_RESTART: "restart",
    Impact.REBUILD: "rebuild",
    Impact.NEW_CLUSTER: "create a new cluster",
}


def describe(changes: Sequence[Change]) -> str:
    """Return a phrase such as `add the label disk=ssd, change the memory from 8 GiB to 16 GiB`."""
    return ", ".join(map(_describe_one, changes))


def _describe_one(change: Change) -> str:
    if change.old and change.new:
        return f"change the {change.subject} from {change.old} to {change.new}"
    if change.is_first_value:
        return f"set the {change.subject} to {change.new}"
    if change.new:
        return f"add the {change.subject} {change.new}"
    return f"remove the {change.subject} {change.old}" if change.old else f"update the {change.subject}"


def describe_with_impact(changes: Sequence[Change]) -> str:
    """Return a phrase such as `add the k3s flag --debug and restart k3s`."""
    impact = max(change.impact for change in changes)
    return describe(changes) if impact is Impact.NONE else f"{describe(changes)} and {IMPACT_VERBS[impact]}"


def summarize(changes: Iterable[Change]) -> str:
    """Return a phrase such as `cores 2 -> 4, memory 8 GiB -> 16 GiB`."""
    return ", ".join(f"{change.subject} {_format_values(change)}" for change in changes)


def describe_downtime(plan: Plan) -> str:
    """Say what the restarts mean for apps, with a leading space. The text is empty if no VM restarts."""
    restarts = plan.select(lambda change: change.is_applicable and change.impact is Impact.VM_RESTART)
    names = {node.config.vm_name for node in restarts.changed_vms}
    if not names:
        return ""
    where = min(names) if len(names) == 1 else "each VM"
    if not any(plan.k3s.can_move_pods({name}) for name in names):
        return f" Apps on {where} are down until it is back."
    return f" Apps on {where} move to other nodes. Those that cannot are down until it is back."


def list_notes(changes: Iterable[Change]) -> list[str]:
    return list(dict.fromkeys(note for change in changes for note in change.notes))


def format_table(changes: Sequence[Change]) -> list[str]:
    """Return a line with the subject, the values and the key of each change."""
    values = list(map(_format_values, changes))
    subject_width = max((len(change.subject) for change in changes), default=0)
    value_width = min(max(map(len, values), default=0), MAX_PADDED_WIDTH)
    return [
        f"{change.subject:<{subject_width}}  {value:<{value_width}}  {change.key}"
        for change, value in zip(changes, values, strict=True)
    ]


def _format_values(change: Change) -> str:
    if change.old and change.new:
        return f"{change.old} -> {change.new}"
    if change.is_first_value:
        return f"set to {change.new}"
    if change.new:
        return f"+ {change.new}"
    return f"- {change.old}" if change.old else "changed"


def format_confirmation(changes: Iterable[VmChange]) -> Iterator[str]:
    """Yield the lines that precede a question: the changes of each VM, and then their consequences."""
    groups = _group(changes)
    for shared, nodes in groups.items():
        yield f"Changes to {_name_target(shared, nodes)}:"
        yield from (f"  {line}" for line in format_table(shared))
    yield from list_notes(change for shared in groups for change in shared)


def list_pending(plan: Plan) -> list[Outcome]:
    """Return the outcomes for the changes that this run cannot apply, whatever the user answers."""
    return list(list_unapplied(plan.select(lambda change: change.stays_pending).changes))


def list_unapplied(changes: Sequence[VmChange]) -> Iterator[Outcome]:
    """Yield the outcomes for changes that stay pending: an error for a refusal, and otherwise how to apply them."""
    # An error that has also prevented the VM's rebuild is left out, because the VM's own row reports it.
    errors = (
        change.error
        for node, change in changes
        if change.error and (node.is_write or change.error not in node.problems)
    )
    for error in dict.fromkeys(errors):
        yield Outcome.failed(CLUSTER, error)

    by_cure: dict[str, list[VmChange]] = {}
    for node, change in changes:
        if not change.error:
            by_cure.setdefault(change.cure, []).append((node, change))

    for cure, with_cure in by_cure.items():
        for shared, nodes in _group(with_cure).items():
            keys = list(dict.fromkeys(change.key for change in shared))
            difference = describe(shared) if cure else describe_with_impact(shared)
            target = _name_target(shared, nodes)
            yield Outcome(
                nodes[0].label if len(nodes) == 1 and not shared[0].is_cluster_wide else CLUSTER,
                Status.SKIPPED,
                f"{' and '.join(keys)} {'is' if len(keys) == 1 else 'are'} not applied to {target} yet",
                " ".join((f"{difference}.", *list_notes(shared))).removesuffix("."),
                cure or run_hint("To apply this, run:", command("--yes")),
                is_advice=shared[0].approval is Approval.OTHER_COMMAND,
                kind=OutcomeKind.UNAPPLIED,
            )


def _group(changes: Iterable[VmChange]) -> dict[tuple[Change, ...], list[NodePlan]]:
    """Return each distinct list of changes with the VMs that have it. Cluster-wide changes form a separate list."""
    by_vm: dict[tuple[str, bool], tuple[NodePlan, list[Change]]] = {}
    for node, change in changes:
        _, own_changes = by_vm.setdefault((node.label, change.is_cluster_wide), (node, []))
        own_changes.append(change._replace(payload=None))  # changes that differ only in their payload count as equal

    groups: dict[tuple[Change, ...], list[NodePlan]] = {}
    for node, own_changes in by_vm.values():
        groups.setdefault(tuple(own_changes), []).append(node)
    return groups


def _name_target(changes: Sequence[Change], nodes: Sequence[NodePlan]) -> str:
    return "the cluster" if changes[0].is_cluster_wide else ", ".join(node.config.vm_name for node in nodes)
