"""What the settings that are stored in a VM's Proxmox configuration have in common."""

from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator

from homelab.changes.setting import Setting
from homelab.errors import or_none, run_hint
from homelab.model import Action, NodePlan, Plan, VmConfig
from homelab.model.change import Approval, Change, Impact
from homelab.model.plan import VmChange
from homelab.model.settings import Config, NodeConfig, Step
from homelab.planning.downtime import find_rolling_blocker
from homelab.runtime.invocation import command


class VmSetting(Setting, ABC):
    """A setting that is compared with the configuration that a VM is running with."""

    @abstractmethod
    def compare(self, node_plan: NodePlan, current: VmConfig, /) -> Iterable[Change]:
        """Return how this configuration differs from the VM's block. Each change needs an `env_value_name`."""

    def may_be_pending(self, node_plan: NodePlan, /) -> bool:
        """Return True if a pending change in Proxmox may hide a difference, so that it is worth a request."""
        return any(map(node_plan.config.is_edited, self.keys))

    def find(self, plan: Plan) -> list[VmChange]:
        return [(vm, change) for vm in plan.nodes if self._is_comparable(vm) for change in self._find_for(vm, plan)]

    def _is_comparable(self, node_plan: NodePlan) -> bool:
        if node_plan.facts.vm is None or node_plan.action is Action.NOTHING:
            return False
        awaits_first_start = not node_plan.facts.vm.is_running and node_plan.facts.power.last_vm_start_time is None
        if node_plan.facts.is_incomplete and (node_plan.makes_vm or awaits_first_start):
            return False  # in both cases, the run gives it the values in .env
        return not self.context.config.find_blocker(Step.NEW_OS, node_plan.config.number)

    def _find_for(self, node_plan: NodePlan, plan: Plan) -> Iterator[Change]:
        """Yield the changes of one VM, with an approval that fits what this run does to it."""
        vm = node_plan.facts.found
        changes = self._list_relevant(node_plan, vm.config)  # this configuration includes the pending changes
        if vm.is_running and not node_plan.gets_env_values and (changes or self.may_be_pending(node_plan)):
            running = or_none(lambda: self.context.pve.vm_config(vm.node, vm.vmid, is_current=True))
            if running and running.values != vm.config.values:
                changes = self._list_relevant(node_plan, running)

        for change in changes:
            if node_plan.gets_env_values and change.impact > Impact.NONE:
                yield change._replace(impact=Impact.REBUILD, approval=Approval.PART_OF_ACTION, notes=())
            elif change.is_applicable and not node_plan.ends_running:
                yield change._replace(approval=Approval.OTHER_COMMAND, cure=_suggest_start(node_plan, change, plan))
            else:
                yield change

    def _list_relevant(self, node_plan: NodePlan, current: VmConfig) -> list[Change]:
        """Return the differences between `current` and the VM's block that count.

        A VM that another tool created never had the values for new VMs, so only edits and its own keys count.
        """
        return [
            change
            for change in self.compare(node_plan, current)
            if node_plan.facts.found.is_ours
            or node_plan.gets_env_values
            or node_plan.config.is_edited(change.env_value_name)
            or change.env_value_name in ("VM_CORES", "VM_MEMORY")
            or change.key == node_plan.config.key("VM_OPTIONS")
        ]


def _suggest_start(node_plan: NodePlan, change: Change, plan: Plan) -> str:
    """Return how to apply a change to a VM that stays off. It may not even start without the change."""
    others = (node for node in plan.all_facts if node.label != node_plan.label)
    if change.vm_edit and find_rolling_blocker(others) is None:
        return run_hint("To start the VM with this change, run:", command("restart", node_plan.config.vm_name))
    return "Start the VM first, then run again."


def limit_to_edits(change: Change, block: NodeConfig, config: Config) -> Change:
    """Return the change so that scripts and scheduled runs neither apply nor fail over a value that nobody edited.

    A refusal becomes a note if the value is unedited or the run is scheduled. A question about an unedited value is
    asked only on a terminal.
    """
    if not change.env_value_name:
        return change
    is_edited = block.is_edited(change.env_value_name)
    if change.error and (config.request.is_unattended or not is_edited):
        note = f"This is not possible now, because {change.error.why or change.error.what}."
        return change._replace(error=None, notes=(note, *change.notes), cure=change.error.cure)
    if change.approval is Approval.QUESTION and not is_edited:
        cure = run_hint("To apply this, run on a terminal:", command("run", block.vm_name))
        if change.vm_edit:
            cure = run_hint("To apply this, run:", command("restart", block.vm_name))
        return change._replace(approval=Approval.QUESTION_NEVER_YES, cure=cure)
    return change


def by_rebuild(change: Change, block: NodeConfig) -> Change:
    """Return the change as one that only a rebuild applies."""
    cure = run_hint("To apply this now, rebuild the VM:", command("rebuild", block.vm_name))
    return change._replace(impact=Impact.REBUILD, approval=Approval.OTHER_COMMAND, cure=cure, payload=None)


def explain_unedited(change: Change, block: NodeConfig, keeping_value: str) -> Change:
    """If nobody has edited the value in `.env`, add the line that would keep the VM's own."""
    if block.is_edited(change.env_value_name) or not keeping_value:
        return change
    note = f"To keep the {change.subject} of {block.vm_name}, set {change.key}={keeping_value} in .env."
    return change._replace(notes=(*change.notes, note))
