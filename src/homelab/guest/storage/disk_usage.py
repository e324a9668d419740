"""Reports full disks in a VM, using data that a run has already read. Pure functions.

The guest agent reports the usage of both disks. Without the agent, the Node's taint shows whether the disk that k3s
uses is full.
"""

from collections.abc import Sequence

from homelab.clients.proxmox.parsers import AgentFileSystem
from homelab.errors import Problem, join_hints, run_hint
from homelab.guest.storage.fstab import DATA_MOUNT
from homelab.model import GIB, Drive, K3sNode, Severity, VmConfig, VmFacts
from homelab.model.health import HealthFinding, HealthKind
from homelab.model.settings import NodeConfig
from homelab.planning.specification.data_disk import MAX_OS_DISK_BYTES, find_data_drive, is_in_use
from homelab.planning.specification.values import get_size_bytes
from homelab.runtime.invocation import command

NEARLY_FULL_PERCENT = 90
"""At 85 %, k3s starts to delete the images that no pod uses."""
FULL_PERCENT = 95
"""At this level, k3s starts to evict pods."""
USABLE_SHARE = 0.91
"""The guest agent reports about 93 % of a disk, because ext4 reserves the rest for root and for its own tables."""
JOURNAL_BYTES = GIB // 4
"""An allowance for the journal, which takes a noticeable share of a small disk."""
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
        cure = _cure(block, vm, mount_point, drive)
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


def _cure(block: NodeConfig, vm: VmFacts, mount_point: str, drive: Drive | None) -> str:
    as_root = command(f"ssh {vm.config.name.lower()} sudo")
    show_usage = run_hint("To see what uses the space, run:", f"{as_root} du -xh -d 4 -t 500M {mount_point}")
    if mount_point == DATA_MOUNT:
        setting = f"{block.key('VM_DISK_SIZE')}={suggest_disk_size_gib(vm.config)}G"
        grow = run_hint(f"To enlarge the disk, set {setting} or more in .env, and run:", command("run", block.vm_name))
        return join_hints(show_usage, grow)
    resize = f"qm resize {vm.vmid} {drive.key if drive else 'DISK'} +10G"
    return join_hints(
        show_usage,
        run_hint(f"To enlarge the disk, run this on {vm.node}:", resize),
        run_hint("Then reboot the VM from this machine:", f"{as_root} systemctl reboot"),
    )


def suggest_disk_size_gib(config: VmConfig) -> int:
    """Return a VM_DISK_SIZE that grows the data disk by a quarter, and by at least 10 GiB."""
    data_bytes = get_size_bytes(find_data_drive(config))
    os_bytes = max(get_size_bytes(config.system_drive), MAX_OS_DISK_BYTES)
    return (os_bytes + data_bytes + max(data_bytes // 4, 10 * GIB)) // GIB


def has_room_to_grow(config: VmConfig, file_systems: Sequence[AgentFileSystem]) -> bool:
    """Return whether the data disk is larger than its file system, as it is after a resize in Proxmox."""
    expected_bytes = USABLE_SHARE * get_size_bytes(find_data_drive(config)) - JOURNAL_BYTES
    return any(fs.mount_point == DATA_MOUNT and 0 < fs.total_bytes < expected_bytes for fs in file_systems)
