"""Finds the disks that refuse writes, by creating an empty file on each and deleting it again.

Nothing else shows that. After an error, ext4 on Linux 6.12 still has `rw` in /proc/mounts, and `test -w` passes.
"""

from homelab.clients.ssh.files import SudoRunner
from homelab.errors import Failed, Problem
from homelab.guest.storage.disk_usage import DISK_NAMES, list_disks
from homelab.guest.storage.fstab import DATA_MOUNT
from homelab.health_checker.findings.survey import Survey, check_each_vm
from homelab.k3s_manager.service.known_errors import READ_ONLY_DISK
from homelab.model import NodeFacts, Severity
from homelab.model.health import HealthFinding, HealthKind

TRIAL_FILES = {"/": "/var/tmp/.homelab-write-check", DATA_MOUNT: f"{DATA_MOUNT}/.homelab-write-check"}
REFUSALS = ("Read-only file system", "Input/output error")
"""A full disk has a check of its own."""


def find_read_only_disks(survey: Survey) -> list[HealthFinding]:
    """Return a finding for each VM with such a disk. Without any, raise if a VM could not be checked."""
    return check_each_vm(survey.running, lambda node: _check(survey, node))


def _check(survey: Survey, node: NodeFacts) -> HealthFinding | None:
    if survey.context.is_dry_run or not survey.may_run_commands_in(node):
        return None

    vm = node.found
    root = SudoRunner(survey.log_in(node))
    files = {TRIAL_FILES[point]: DISK_NAMES[point] for point in list_disks(vm)}
    result = root.run(["env", "LC_ALL=C", "touch", *files])
    root.run(["rm", "-f", *files])
    if result.exit_code == 0:
        return None

    errors = result.stderr.splitlines()
    refused = {
        disk: line.rpartition(": ")[2]
        for path, disk in files.items()
        for line in errors
        if path in line and line.endswith(REFUSALS)
    }
    if not refused:
        raise Failed(f"cannot check the disks of {vm.title}", result.stderr.strip())

    name = node.config.vm_name
    what = f"{name} cannot write to its {' and its '.join(refused)}"
    why = f"a test file was refused ({next(iter(refused.values()))}), which usually follows an error of the storage"
    problem = Problem(what, why, READ_ONLY_DISK.problem(name, "", vm.vmid).cure)
    return HealthFinding(HealthKind.DISK_READ_ONLY, name, Severity.ERROR, problem, label=node.label)
