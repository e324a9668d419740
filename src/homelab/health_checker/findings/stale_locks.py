"""Finds the running VMs on which a failed Proxmox task has left its lock. A locked VM that is off fails every run."""

from collections.abc import Iterator

from homelab.context import Context
from homelab.errors import Problem, run_hint
from homelab.health_checker.findings.survey import Survey
from homelab.model import BACKUP_TASK, Severity, VmFacts
from homelab.model.health import HealthFinding, HealthKind


def find_stale_locks(survey: Survey) -> Iterator[HealthFinding]:
    """Yield a finding for each lock that no task explains. Only a locked VM costs requests. Raises Failed."""
    for node in survey.running:
        vm = node.found
        if vm.status.lock and is_lock_stale(survey.context, vm):
            problem = Problem(
                f"{vm.title} is locked ({vm.status.lock}), but no Proxmox task is working on it",
                "homelab cannot repair a locked VM, and Proxmox cannot back it up",
                run_hint(f"To unlock the VM, run this on {vm.node}:", f"qm unlock {vm.vmid}"),
            )
            name = node.config.vm_name
            yield HealthFinding(HealthKind.STALE_LOCK, name, Severity.WARNING, problem, label=node.label)


def is_lock_stale(context: Context, vm: VmFacts) -> bool:
    """Return whether no running task explains the VM's lock. Raises Failed."""
    hosts = {vm.node}
    if context.cluster and vm.status.lock == "migrate":  # the task runs on the host that the VM is leaving
        hosts |= context.cluster.online_names
    for host in sorted(hosts):
        for task in context.pve.tasks(host, is_active=True):
            is_backup_of_several = task.kind == BACKUP_TASK and not task.vmid
            if is_backup_of_several or task.vmid == str(vm.vmid):
                return False
    return context.pve.vm_status(vm.node, vm.vmid).lock == vm.status.lock  # the task may just have ended
