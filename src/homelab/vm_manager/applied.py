"""Records which values of `.env` have been applied to each VM, so that a later run can tell what was edited."""

from collections.abc import Iterable, Mapping

from homelab.context import Context
from homelab.model import TAG_UNFINISHED, Action, NodePlan, Verdict, VmFacts
from homelab.model.change import Approval
from homelab.model.settings import Step
from homelab.planning.specification.values import settle
from homelab.state import applied_values

GROWING = "growing"
"""Stands for VM_DISK_SIZE in the record until both the disk and its file system have grown."""


def record_pass(context: Context, node: NodePlan, running: VmFacts | None) -> None:
    """Record the values of `.env` that the VM has after a pass. `running` is the VM after its action, if it runs.

    That is done if its new OS got them, if the pass has compared it with `.env`, or if it has no record yet. An edit
    that is still pending keeps its earlier value in the record.
    """
    vm = running or node.facts.vm
    if vm is None or node.problem or context.config.find_blocker(Step.NEW_OS, node.config.number):
        return

    if node.gets_env_values:
        is_current = running is not None and TAG_UNFINISHED in running.config.tags  # a rollback removes the tag
    else:
        was_compared = node.action is Action.KEEP and node.facts.verdict is Verdict.HEALTHY
        is_current = was_compared or node.config.applied is None

    if is_current:
        pending = {change.env_value_name for change in node.changes if change.approval is not Approval.PART_OF_ACTION}
        applied_values.record(context.state_dir, vm.config, settle(node.config.as_in_env, pending))


def record_applied(context: Context, node: NodePlan, names: Iterable[str]) -> None:
    """Record that the stated values with these names have been applied to the VM."""
    stated = dict(node.config.as_in_env.stated)
    _update(context, node, {name: stated.get(name, "") for name in names})


def record_growth(context: Context, node: NodePlan) -> None:
    """Record that the data disk is about to grow, so that the next run does not forget its file system."""
    _update(context, node, {"VM_DISK_SIZE": GROWING})


def _update(context: Context, node: NodePlan, texts: Mapping[str, str]) -> None:
    """Change these values in the VM's record. A VM without a record starts from what `.env` states."""
    vm_config = node.facts.found.config
    record = {**dict(applied_values.read(context.state_dir, vm_config) or node.config.as_in_env.stated), **texts}
    applied_values.record(context.state_dir, vm_config, tuple(record.items()))
