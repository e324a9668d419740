"""Tells an edit of the k3s settings in `.env` from a change that another computer has made to the cluster."""

from collections.abc import Sequence

from homelab.config.registries import KEY as REGISTRIES_KEY
from homelab.context import Context
from homelab.errors import run_hint
from homelab.k3s_manager.flags import args_file, registries_file
from homelab.model import NodePlan, Plan
from homelab.model.change import Approval, Change
from homelab.model.plan import VmChange
from homelab.model.settings import Role, Step
from homelab.runtime.invocation import command
from homelab.state import applied_values
from homelab.state.records import args_backup

NOT_EDITED = "The cluster differs from this .env, which was not edited. Another computer may have changed it."


def require_terminal(change: Change) -> Change:
    """Return the change as one that `--yes` does not apply."""
    return change._replace(
        approval=Approval.QUESTION_NEVER_YES, cure=run_hint("To apply this, run on a terminal:", command())
    )


def limit_to_edits(context: Context, plan: Plan, changes: Sequence[VmChange]) -> list[VmChange]:
    """Return the changes, and mark those of an unedited key as needing a terminal, so that `--yes` skips them.

    A key counts as edited if it differs from what this machine last applied, or if this machine has begun to apply it.
    """
    if not any(change.approval is Approval.QUESTION for _, change in changes):
        return list(changes)

    env_digests = _digest_stated(context)
    applied_digests = applied_values.read_k3s(context.state_dir)
    begun_vm_names = args_backup.list_open_nodes(context.journal)
    agents = {vm.label for vm, node in plan.members if not node.is_server}
    differing = [
        (vm.config.vm_name, change.key)
        for vm, change in changes
        if change.key in env_digests and change.approval is not Approval.PART_OF_ACTION
        if not (vm.label in agents and change.key == args_file.key_of(Role.SERVER))  # they only follow the servers
    ]

    edited = {
        key
        for name, key in differing
        if name in begun_vm_names or applied_digests.get((name, key), "") != env_digests[key]
    }
    unedited = {key for _, key in differing} - edited

    def limit(change: Change) -> Change:
        if change.key in unedited and change.approval is Approval.QUESTION:
            return require_terminal(change._replace(notes=(*change.notes, NOT_EDITED)))
        return change

    return [(vm, limit(change)) for vm, change in changes]


def record_matches(context: Context, plan: Plan) -> None:
    """Record the digest of each key in which a node matches `.env`, or whose value it gets by joining in this run."""
    compared = [vm for vm, node in plan.members if node.settings is not None and not vm.problem]
    stated = _digest_stated(context)
    matches = [(vm, key) for vm in compared for key in stated if all(change.key != key for change in vm.changes)]
    matches += [(vm, change.key) for vm, change in plan.changes if change.approval is Approval.PART_OF_ACTION]
    _record(context, stated, matches)


def record_applied(context: Context, plan: Plan) -> None:
    """Record that the plan's changes have been applied."""
    _record(context, _digest_stated(context), [(vm, change.key) for vm, change in plan.changes])


def _record(context: Context, stated: dict[str, str], keys: Sequence[tuple[NodePlan, str]]) -> None:
    if not context.is_dry_run:
        digests = {(vm.config.vm_name, key): stated[key] for vm, key in keys if key in stated}
        applied_values.record_k3s(context.state_dir, digests)


def _digest_stated(context: Context) -> dict[str, str]:
    """Return the digest of each key whose value is usable. That of a key that is not set is empty."""
    config = context.config
    roles = (role for role in (Role.SERVER, Role.AGENT) if not config.find_blocker(Step.flags_of(role)))
    digests = {args_file.key_of(role): args_file.digest_of(config.k3s.args_for(role)) for role in roles}
    if not config.find_blocker(Step.REGISTRIES):
        digests[REGISTRIES_KEY] = registries_file.digest_of(config.k3s.registries.text.reveal())
    return digests
