"""Applies all changes that need a VM to be off in one restart, whichever settings they belong to."""

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence

from homelab.context import Context
from homelab.errors import HomelabError, Interrupted
from homelab.guest import connectivity
from homelab.guest.cloud_init import keep_os_settings
from homelab.k3s_manager import K3sManager
from homelab.model import NodePlan, Plan, Verdict, VmConfig, VmFacts, parse_property_string
from homelab.model.change import Change
from homelab.model.plan import VmChange
from homelab.planning.values import format_properties
from homelab.report.change_messages import summarize
from homelab.vm_manager.applied import record_applied
from homelab.vm_manager.downtime import require_control
from homelab.vm_manager.preflight.restart import RestartPreflight
from homelab.vm_manager.preflight.vm_config import list_snippet_warnings
from homelab.vm_manager.restart import Restart, VmRestarter

NETWORK_KEY = re.compile(r"(?:net|ipconfig)\d+|nameserver|searchdomain")


def merge_values(changes: Iterable[Change], current: VmConfig) -> dict[str, str]:
    """Return the Proxmox values of all changes. If two have the same option, each contributes what it alters."""
    merged: dict[str, str] = {}
    for change in changes:
        for key, text in change.vm_edit.values.items() if change.vm_edit else ():
            is_contested = merged.get(key, text) != text
            merged[key] = _merge_properties(current.values.get(key, ""), merged[key], text) if is_contested else text
    return merged


def _merge_properties(*texts: str) -> str:
    base, first, second = map(parse_property_string, texts)
    kept = {name: value for name, value in first.items() if name in second or name not in base}
    return format_properties(kept | {name: value for name, value in second.items() if base.get(name) != value})


def list_side_effects(vm: VmFacts, current: VmConfig, upcoming: VmConfig, values: Mapping[str, str]) -> Iterator[str]:
    """Yield a sentence for whatever else the restart does."""
    pending = [
        f"{key} {current.values.get(key, 'unset')} -> {upcoming.values.get(key, 'unset')}"
        for key in sorted({*current.values, *upcoming.values} - values.keys())
        if current.values.get(key) != upcoming.values.get(key)
    ]
    if pending:
        yield f"The restart of {vm.config.name} also applies its pending changes in Proxmox: {'; '.join(pending)}."
    yield from list_snippet_warnings(vm)


class VmRestarts:
    """Checks and carries out the restarts for the changes that have a `VmEdit`."""

    def __init__(self, context: Context, k3s: K3sManager) -> None:
        self._context = context
        self._k3s = k3s

    def check(self, plan: Plan) -> Iterator[VmChange]:
        """Yield all changes of the plan, with the side effects of each restart or the reason why it is refused."""
        preflight = RestartPreflight(self._context)
        checked = {}
        for vm in _order(plan):
            edits = [change for change in vm.applicable_changes if change.vm_edit]
            checked[vm.label] = iter(self._check_vm(preflight, vm, edits) if edits else ())
        for vm, change in plan.changes:
            yield vm, next(checked[vm.label]) if change.is_applicable and change.vm_edit else change

    def _check_vm(self, preflight: RestartPreflight, vm: NodePlan, changes: Sequence[Change]) -> list[Change]:
        found = vm.facts.found
        try:
            require_control(found, "restart")
            current, upcoming = self._context.pve.current_and_pending_config(found.node, found.vmid)
            values = merge_values(changes, current)
            preflight.check(vm, current, upcoming, values)
        except Interrupted:
            raise
        except HomelabError as error:
            return [change.refused(error.problem) for change in changes]
        notes = tuple(list_side_effects(found, current, upcoming, values))
        return [change._replace(notes=tuple(dict.fromkeys((*change.notes, *notes)))) for change in changes]

    def read_side_effects(self, vm: NodePlan) -> Iterator[str]:
        """Return what a restart does to a VM that has no changes. Raises HomelabError."""
        found = vm.facts.found
        return list_side_effects(found, *self._context.pve.current_and_pending_config(found.node, found.vmid), {})

    def apply(self, plan: Plan) -> None:
        """Restart each VM that has changes, one at a time, and report the outcomes."""
        self.restart_all([self.describe(vm) for vm in _order(plan)])

    def restart_all(self, restarts: Sequence[Restart]) -> bool:
        """Carry out the restarts, and record the changes of those that succeed. Return True if all of them do."""
        succeeded = VmRestarter(self._context, self._k3s).restart_all(restarts)
        for restart in succeeded:
            sources = [change.source for change in restart.node.changes if change.source]
            record_applied(self._context, restart.node, sources)
        return len(succeeded) == len(restarts)

    def describe(self, vm: NodePlan) -> Restart:
        """Return the restart that applies all changes of the VM, each of which must have a `VmEdit`."""
        values = merge_values(vm.changes, vm.facts.found.config)
        restart = Restart(vm, values, summarize(vm.changes))
        if not (vm.facts.found.is_running and any(map(NETWORK_KEY.fullmatch, values))):
            return restart
        guard = NetworkGuard(self._context, self._k3s, vm)
        return restart._replace(prepare=guard.prepare, verify=guard.verify)


def _order(plan: Plan) -> list[NodePlan]:
    """Return the VMs in the order of their restarts.

    A node that is not Ready comes first, because the others would wait for it. Next are those that give up memory.
    """

    def rank(vm: NodePlan) -> tuple[bool, bool]:
        found = vm.facts.found
        after = VmConfig({**found.config.values, **merge_values(vm.changes, found.config)})
        return plan.k3s.has_ready(found), after.memory_bytes >= found.config.memory_bytes

    return sorted((vm for vm in plan.changed_vms if vm.facts.vm), key=rank)


class NetworkGuard:
    """Makes sure that a VM can do with its new network settings what it could before."""

    def __init__(self, context: Context, k3s: K3sManager, node: NodePlan) -> None:
        self._context = context
        self._guests = k3s.guests
        self._block = node.config
        self._is_healthy = node.facts.verdict is Verdict.HEALTHY
        self._abilities: Sequence[str] = ()

    def prepare(self, vm: VmFacts) -> None:
        """Prepare cloud-init for the new settings, and note what works. Raises HomelabError."""
        try:
            shell = self._guests.connect(self._block, vm)
        except HomelabError as error:
            if self._is_healthy or isinstance(error, Interrupted):
                raise
            return  # the new settings may be its repair
        if not keep_os_settings(shell):
            self._context.report.warn(
                f"cloud-init may lock the user's password in {vm.title}, which has its own bootcmd in /etc/cloud"
            )
        self._abilities = connectivity.list_abilities(shell)

    def verify(self, vm: VmFacts) -> None:
        """Raise HomelabError if something no longer works."""
        self._context.report.progress("testing the gateway and DNS")
        connectivity.require_abilities(self._guests.connect(self._block, vm), self._abilities, self._context.clock)
