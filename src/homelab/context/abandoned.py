"""Checks at the start of a command what has become of the VMs that were given up with their host."""

from pathlib import Path

from homelab.clients.proxmox.queries import ProxmoxQueries
from homelab.errors import Failed, NotThere, Problem, join_hints, or_none, run_hint
from homelab.model import ClusterStatus, VmFacts
from homelab.report import Report
from homelab.runtime.invocation import command
from homelab.state import abandoned_vms
from homelab.state.abandoned_vms import AbandonedVm


def review(
    pve: ProxmoxQueries, cluster: ClusterStatus | None, state_dir: Path, report: Report, *, is_dry_run: bool
) -> frozenset[tuple[str, int]]:
    """Return the host and VMID of each abandoned VM that may still exist.

    Warn about the VMs that are back with their host, and forget those that have been deleted.
    """
    recorded = abandoned_vms.load(state_dir)
    responding = {*pve.links, *(cluster.online_names if cluster else ())}
    remaining = []
    for record in recorded:
        is_back = record.node in responding
        may_exist = _check_returned(pve, record, report) if is_back else not _is_unlisted(pve, record)
        if may_exist:
            remaining.append(record)

    if remaining != recorded and not is_dry_run:
        abandoned_vms.save(state_dir, remaining)
    return frozenset((record.node, record.vmid) for record in remaining)


def _is_unlisted(pve: ProxmoxQueries, record: AbandonedVm) -> bool:
    """Return whether the VM is missing from the cluster's list, and that list is known to be complete."""
    rows = or_none(pve.cluster_vms)
    if rows is None or any((row.node, row.vmid) == (record.node, record.vmid) for row in rows):
        return False
    return bool(or_none(pve.sees_all_vms))


def _check_returned(pve: ProxmoxQueries, record: AbandonedVm, report: Report) -> bool:
    """Return whether the VM may exist on its host, which responds again. Warn if it does."""
    try:
        vm = pve.vm(record.node, record.vmid)
    except NotThere:
        return False
    except Failed:
        return True
    if vm.config.uuid != record.uuid:  # another VM has its VMID now
        return False
    report.warn(_describe_return(record, vm))
    return True


def _describe_return(record: AbandonedVm, vm: VmFacts) -> Problem:
    hints = []
    precautions = [] if vm.status.status == "stopped" else [f"qm stop {vm.vmid}"]
    if vm.config.starts_on_boot:
        precautions.append(f"qm set {vm.vmid} --onboot 0")
    if precautions:
        danger = (
            f"It can duplicate an address or start a second k3s cluster. To keep it off, run this on {vm.node} now:"
        )
        hints.append(run_hint(danger, *precautions))

    consent = [f"--allow-data-loss {vm.vmid}"] if record.may_have_data else []
    delete = command("delete-vm", vm.node, str(vm.vmid), *consent)
    hints.append(run_hint("When you need nothing more from its disks, delete it:", delete))
    what = f"{vm.node} is back with the old {vm.title}, which homelab no longer manages"
    return Problem(what, cure=join_hints(*hints))
