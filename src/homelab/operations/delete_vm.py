"""Removes one VM from k3s and deletes it, unless a guard forbids that."""

from functools import partial
from typing import NamedTuple

from homelab.context import Context
from homelab.context.extra_hosts import connect_extra_hosts
from homelab.context.prompts import NO_TERMINAL, TypedName
from homelab.errors import ExitCode, HomelabError, NodeFailed, NotThere, join_hints, run_hint
from homelab.health_checker.risks import RiskAssessor, identify_disks
from homelab.health_checker.vm_lookup import misspelled_node_problem
from homelab.k3s_manager import K3sManager
from homelab.model import Guard, VmFacts
from homelab.model.settings import NodeConfig
from homelab.operations import runner
from homelab.operations.runner import Procedure
from homelab.planning import guards
from homelab.state import vm_notes
from homelab.state.vm_notes import format_time
from homelab.vm_manager.decommission import DeletionImpact, decommission_vm, read_deletion_impact
from homelab.vm_manager.delete import find_remaining_disks, refuse_if_guarded
from homelab.vm_manager.preflight.runner import refuse_changed_identity
from homelab.vm_manager.rebuild import os_changes
from homelab.vm_manager.resumption import settle_unfinished

EXIT_NOT_FOUND = 3


class DeletionRequest(NamedTuple):
    """The VM to delete, and the guards that the user overrides."""

    host: str
    vmid: int | None
    """None if the user named a block that has no VM."""
    name: str
    is_forced: bool
    accepts_data_loss: bool
    """--allow-data-loss names the VMID. If it names a block, that is part of `Config.request`."""


def delete(context: Context, request: DeletionRequest, *, is_confirmed: bool) -> int:
    """Show the VM, check the guards, ask for confirmation and delete the VM. Return the exit code."""
    report = context.report
    host = request.host
    vmid = request.vmid
    context = connect_extra_hosts(context, [host])
    k3s = K3sManager(context)
    refuse_changed_identity(context.pve, host)
    settle_unfinished(context, "delete-vm")
    vm = None if vmid is None else _find_vm(context, host, vmid)
    if vm is None:
        context.marker.note_pools(context.pve.resources().pools)  # a killed run may have left its lock behind
        report.say(f"VM {vmid or request.name} does not exist, so there is nothing to delete.")
        return EXIT_NOT_FOUND
    if problem := context.unreached.get(host):  # other nodes can report on the VM, but cannot delete it
        raise NodeFailed(*problem)
    context.require_quorum(host)
    expected_name = _expected_name(context, vm)
    block = next((node for node in context.config.nodes if node.vm_name == vm.config.name.lower()), None)
    for line in describe_vm(vm_notes.preview(vm, identify_disks(context, vm).disown_unidentified())):
        report.say(line)
    check_guards = partial(_refuse_if_guarded, context, k3s, expected_name, vm, request)
    membership = check_guards()
    if data := membership.risks.data:
        report.say(f"  k3s volumes that exist only on this VM: {len(data)} ({'; '.join(data[: guards.MAX_LISTED])})")
    if local_files := os_changes.describe_local_files(context, k3s, vm):
        report.say(f"  your changes on its OS disk: {local_files}")

    def delete_and_report() -> None:
        impact = membership if is_confirmed else check_guards()  # things may have changed while the prompt was open
        if cluster_problem := request.is_forced and impact.cluster.problem:
            remove_command = f"kubectl delete node {vm.config.name.lower() or expected_name}"
            hint = run_hint("The VM's k3s node stays in the cluster. To remove it later, run:", remove_command)
            report.problem(cluster_problem._replace(cure=hint), "warning")
        with report.at_work(block.label if block else vm.node):
            decommission_vm(context, vm, None if cluster_problem else impact, check_guards)
        report.say(f"Deleted {vm.title} on {vm.node}.{_recreation_note(block)}")
        if problem := find_remaining_disks(context.pve, vm):
            report.problem(problem, "warning")

    procedure = Procedure(delete_and_report, confirmation=_build_confirmation(vm))
    if not runner.carry_out(context, procedure, is_confirmed=is_confirmed):
        report.say("Nothing was deleted.")
        return ExitCode.FAILED
    return ExitCode.INTERRUPTED if context.journal.interruption.is_requested else ExitCode.OK


def _expected_name(context: Context, vm: VmFacts) -> str:
    """Return the name that the VM should have. A VM of homelab whose block was removed from .env keeps its own."""
    name = vm.config.name.lower()
    has_block = any(block.vm_name == name for block in context.config.nodes)
    names_on_node = [block.vm_name for block in context.config.nodes if block.name == vm.node]
    if name in names_on_node or not names_on_node or (name and vm.is_ours and not has_block):
        return name
    return names_on_node[0]


def _refuse_if_guarded(
    context: Context, k3s: K3sManager, expected_name: str, vm: VmFacts, request: DeletionRequest
) -> DeletionImpact:
    """Check all guards and return the VM's k3s membership. Raise NodeFailed with every reason not to delete it."""
    membership = read_deletion_impact(context, k3s, vm)
    reasons = RiskAssessor(context, k3s).reasons_against_deleting(vm, expected_name, membership.cluster)
    if request.accepts_data_loss:
        reasons = guards.respected_by_allow_data_loss(reasons)
    if not vm.is_ours:
        why = "it lacks the tag homelab, so someone else may have created it"
        reasons += (Guard(why, f"Check that {vm.vmid} is the right VM."),)
    reasons += tuple(guard for guard in membership.guards if guard.is_absolute)  # `reasons` covers the rest
    unforceable = tuple(dict.fromkeys((*guards.respected_by_force_delete(reasons), *membership.guards)))
    if request.is_forced or not reasons:
        reasons = unforceable
    elif not unforceable:
        cure = join_hints(reasons[-1].cure, "To delete the VM anyway, add --force.")
        reasons = (*reasons[:-1], reasons[-1]._replace(cure=cure))
    refuse_if_guarded(vm, reasons)
    return membership


def _recreation_note(block: NodeConfig | None) -> str:
    if block is None or not block.is_enabled:
        return ""
    if misspelled_node_problem(block):  # a new VM is never named after a misspelled node
        return f" To have the next run create it again, set {block.key('VM_NAME')}={block.vm_name}."
    return " The next run will create it again."


def describe_vm(vm: VmFacts) -> list[str]:
    """Return the lines that describe the VM, its tags and its disks before the confirmation prompt."""
    replaced_at = {old.volume: format_time(old.replaced_at) for old in vm_notes.read(vm.config).old_systems}
    old_disk_notes = {
        drive.key: f" (its OS disk until {replaced_at[drive.volume]}, with the files from that time)"
        for drive in vm.config.unused_drives
        if drive.volume in replaced_at
    }
    disks = ", ".join(
        f"{drive.key}={drive.volume}{old_disk_notes.get(drive.key, '')}"
        for drive in vm.config.drives
        if not drive.is_cdrom
    )
    return [
        f"VM {vm.config.name or '(no name)'}  vmid={vm.vmid}  node={vm.node}  {vm.status.qmpstatus}",
        f"  tags: {', '.join(sorted(vm.config.tags)) or 'none'}",
        f"  disks: {disks or 'none'}",
    ]


def _build_confirmation(vm: VmFacts) -> TypedName:
    """Return the request to type the VM's name, or its VMID if it has none."""
    refusal = NodeFailed(f"cannot delete {vm.title}", NO_TERMINAL, "Add --yes to delete it without confirmation.")
    text = f"Delete VM {vm.vmid} with its disks? Type its {'name' if vm.config.name else 'VMID'} to confirm"
    return TypedName(text, vm.config.name or str(vm.vmid), refusal)


def _find_vm(context: Context, host: str, vmid: int) -> VmFacts | None:
    """Return the VM, or None if it does not exist. Raise NodeFailed if it is a container or on another node."""
    pve = context.pve
    row = next((row for row in pve.cluster_vms() if row.vmid == vmid), None)
    if row and (row.node != host or row.is_container):
        found = (
            "a container"
            if row.is_container
            else f"VM {row.name or '(no name)'}, which is on {row.node}, not on {host}"
        )
        cure = run_hint(f"To find the right VMID, run on {host}:", "qm list")
        raise NodeFailed("nothing was deleted", f"{vmid} is {found}", cure)
    try:
        return pve.vm(host, vmid)
    except NotThere:
        return None
    except HomelabError as error:
        if problem := context.unreached.get(host):
            raise NodeFailed(*problem) from error
        raise
