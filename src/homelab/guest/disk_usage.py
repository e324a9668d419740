"""Reports full disks in a VM, using data that a run has already read. Pure functions.

The guest agent reports the usage of both disks. Without the agent, the Node's taint shows whether the disk that k3s
uses is full.
"""

from collections.abc import Sequence

from homelab.clients.proxmox.parsers import AgentFileSystem
from homelab.errors import Problem, join_hints, run_hint
from homelab.guest.fstab import DATA_MOUNT
from homelab.model import Drive, K3sNode, Severity, VmFacts
from homelab.model.health import HealthFinding, HealthKind
from homelab.model.settings import NodeConfig
from homelab.planning.data_disk import find_data_drive, is_in_use
from homelab.runtime.invocation import command

NEARLY_FULL_PERCENT = 90
"""At 85 %, k3s starts to delete the images that no pod uses."""
FULL_PERCENT = 95
"""At this level, k3s starts to evict pods."""
DISK_PRESSURE = "node.kubernetes.io/disk-pressure:NoSchedule"


def name_disk(block: NodeConfig, mount_point: str) -> str:
    """Return the subject of a finding about the disk."""
    return f"{block.vm_name}/{'data' if mount_point == DATA_MOUNT else 'os'}"


def judge_disks(
    block: NodeConfig, vm: VmFacts, file_systems: Sequence[AgentFileSystem], member: K3sNode | None
) -> list[HealthFinding]:
    """Return an error for each disk that is full, and a warning for each that is nearly full."""
    percent = {fs.mount_point: 100 * fs.used_bytes / fs.total_bytes for fs in file_systems if fs.total_bytes}
    disks = {"/": ("OS disk", vm.config.system_drive)}
    if is_in_use(vm.config):
        disks[DATA_MOUNT] = ("data disk", find_data_drive(vm.config))
    k3s_mount = DATA_MOUNT if DATA_MOUNT in disks else "/"
    findings = []
    for mount_point, (name, drive) in disks.items():
        what = f"the {name} of {vm.title}"
        cure = _cure(vm, mount_point, drive)
        used = percent.get(mount_point, 0)
        severity = Severity.ERROR
        if used >= FULL_PERCENT:
            effect = "k3s is evicting pods" if mount_point == k3s_mount else "logs and updates cannot be written"
            problem = Problem(f"{what} is full", f"at least {FULL_PERCENT} % is used, and {effect}", cure)
        elif mount_point == k3s_mount and member and DISK_PRESSURE in member.taints:
            problem = Problem(f"{what} is full", "the k3s node reports DiskPressure, and k3s is evicting pods", cure)
        elif used >= NEARLY_FULL_PERCENT:
            severity = Severity.WARNING
            problem = Problem(f"{what} is nearly full", f"over {NEARLY_FULL_PERCENT} % is used", cure)
        else:
            continue
        subject = name_disk(block, mount_point)
        findings.append(HealthFinding(HealthKind.DISK_FULL, subject, severity, problem, label=block.label))
    return findings


def _cure(vm: VmFacts, mount_point: str, drive: Drive | None) -> str:
    as_root = command(f"ssh {vm.config.name.lower()} sudo")
    show_usage = f"{as_root} du -xh -d 4 -t 500M {mount_point}"
    grow = f"qm resize {vm.vmid} {drive.key if drive else 'DISK'} +10G"
    return join_hints(
        run_hint("To see what uses the space, run:", show_usage),
        run_hint(f"To enlarge the disk, run this on {vm.node}:", grow),
        run_hint("Then reboot the VM from this machine:", f"{as_root} systemctl reboot"),
    )
