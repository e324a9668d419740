"""Checks that a VM can go to another host as it is, and says what changes there. Read-only.

Source for what Proxmox refuses: `migrate_vm` in API2/Qemu.pm, and QemuMigrate.pm.
"""

import re
from collections.abc import Iterator
from typing import NamedTuple

from homelab import network_validator
from homelab.clients.proxmox.errors import cure_for_missing_privileges
from homelab.config.block_moves import Destination, list_replaceable, plan_move
from homelab.context import Context
from homelab.context.privileges import RequiredPrivilege, format_privileges
from homelab.errors import NodeFailed, Problem, run_hint
from homelab.model import (
    MIB,
    PASSTHROUGH_KEY,
    HostStatus,
    NodeFacts,
    ProxmoxHost,
    VmConfig,
    VmFacts,
    parse_property_string,
)
from homelab.model.sizes import format_size
from homelab.moves.moved_disks import MovedDisks, place_disks
from homelab.planning.advice.vm_definition import is_cloud_init_volume
from homelab.planning.specification.values import format_memory, get_cpu_type
from homelab.recovery.sizes import Arrival, Fit, fit_to_hosts
from homelab.runtime.invocation import command
from homelab.state import vm_notes
from homelab.state.records.shrunk_memory import find_former_mib
from homelab.vm_manager.preflight.new_settings import list_networks
from homelab.vm_manager.preflight.vm_config import custom_cloud_init_files

FIRST_VERSION_WITH_UID = (9, 2, 33)
"""Proxmox migrates no VM that has a uid to an older host. Source: GuestIdentity.pm."""
KVM_FLAGS = frozenset({"vmx", "svm"})
NEEDED_CPU_FLAGS = {"x86-64-v2-AES": "aes", "x86-64-v3": "avx2", "x86-64-v4": "avx512f"}
"""The flag that an older CPU most likely lacks, for each generic CPU type. Source: CPUConfig.pm."""


class Relocation(NamedTuple):
    """How a VM gets to `target`."""

    target: ProxmoxHost
    disks: MovedDisks
    memory_mib: int
    """The larger size that the VM gets back there, or 0."""
    edits: dict[str, str]
    """The keys to set in `.env`."""
    needs_root: bool
    """The API token may not migrate the VM, so root does that over SSH."""


def plan_relocation(context: Context, node: NodeFacts, target: ProxmoxHost) -> Relocation:
    """Raise NodeFailed unless the VM can start on both hosts, because a killed move may leave it on either."""
    vm, block = node.found, node.config
    disks, needs_root = MovedDisks(), False
    if vm.node != target.name:
        try:
            for obstacle in _find_obstacles(context, node, target.name):
                raise NodeFailed(*obstacle)
            disks = place_disks(context, vm, target.name)
            needs_root = _needs_root(context, vm, disks)
        except NodeFailed as error:
            raise NodeFailed(f"cannot move {block.vm_name} to {target.name}", str(error), error.cure) from error

    written = next(one for one in context.config.nodes if one.number == block.number)
    names = {name: name for name in list_replaceable(written)}  # the VM keeps its bridges
    system_drive = vm.config.system_drive
    names[written.disk_storage] = disks.storage or (system_drive.storage if system_drive else written.disk_storage)
    edits = plan_move(context.config, {block.number: Destination(target, names)})
    edits.pop(block.key("VMID"), None)  # it stays the same VM

    memory_mib = _choose_memory_mib(context, node, target.name)
    if memory_mib and written.memory_mib:
        edits[block.key("VM_MEMORY")] = format_size(memory_mib * MIB)
    return Relocation(target, disks, memory_mib, edits, needs_root)


def _find_obstacles(context: Context, node: NodeFacts, host: str) -> Iterator[Problem]:
    """Yield what keeps the VM from moving or from starting on the host, apart from its disks."""
    pve, vm, block = context.pve, node.found, node.config
    if bound := _list_host_bound_options(context, vm, host):
        yield Problem(f"it uses devices or files of {vm.node} ({', '.join(bound)})", cure="Remove them from the VM.")
    if vm.status.is_ha_managed or pve.replication_jobs(vm.node, vm.vmid):
        cure = run_hint("Migrate it in Proxmox, and then run:", command("move", block.vm_name, host))
        yield Problem("Proxmox HA manages it" if vm.status.is_ha_managed else "Proxmox replicates it", cure=cure)
    if pve.has_snapshots(vm.node, vm.vmid):
        yield Problem("it has snapshots", cure="Delete them in Proxmox, or migrate the VM there.")

    yield from _find_host_limits(vm.config, host, pve.host(host))
    networks = tuple(list_networks(vm.config, vm.config.values))
    for problem in network_validator.check(pve, block._replace(name=host, bridges=networks)):
        yield Problem(problem.what, cure=f"Give {host} the bridges that the VM uses on {vm.node}.")

    fit = _fit(context, node, host, vm.config.memory_bytes // MIB)
    if limits := fit.options.get(block.vm_name):
        room = f"{format_memory(int(limits['memory']))} of memory" if "memory" in limits else "fewer cores"
        key = block.key("VM_MEMORY" if "memory" in limits else "VM_CORES")
        cure = run_hint(f"To shrink the VM first, lower {key} in .env, and run:", command("restart", block.vm_name))
        yield Problem(f"that host has room only for a VM with {room}", cure=cure)
    elif fit.cautions:
        yield Problem(f"{host} is not known to have enough memory", cure=fit.cautions[0])


def _find_host_limits(config: VmConfig, host: str, status: HostStatus) -> Iterator[Problem]:
    """Yield what the host's version or CPU rules out. Proxmox would notice it only once the VM is off, or copied."""
    version = tuple(map(int, re.findall(r"[0-9]{1,9}", status.version)))
    has_uid = "uid" in parse_property_string(config.values.get("meta", ""))
    if has_uid and version and version < FIRST_VERSION_WITH_UID:
        yield Problem(f"Proxmox VE {status.version} on that host is too old for this VM", cure=f"Update {host}.")

    if not status.cpu_flags or config.values.get("kvm") == "0":  # without KVM, QEMU emulates the CPU
        return
    if status.cpu_flags.isdisjoint(KVM_FLAGS):
        yield Problem("that host cannot start VMs", cure=f"Enable virtualization (VT-x or SVM) in the BIOS of {host}.")
    cpu_type = get_cpu_type(config.values.get("cpu", ""))
    if cpu_type in NEEDED_CPU_FLAGS and NEEDED_CPU_FLAGS[cpu_type] not in status.cpu_flags:
        cure = run_hint("Set VM_CPU_TYPE=host in .env, and run:", command("restart", config.name))
        yield Problem(f"the CPU of that host cannot run the type {cpu_type}", cure=cure)


def _list_host_bound_options(context: Context, vm: VmFacts, host: str) -> list[str]:
    """Return the options that name a device, or an ISO image or snippet that the other host does not share."""
    values = vm.config.values
    devices = [key for key in values if PASSTHROUGH_KEY.fullmatch(key)]
    devices += [key for key in values if re.fullmatch(r"serial\d+", key) and values[key] != "socket"]
    devices += [drive.key for drive in vm.config.drives if drive.volume == "cdrom" or drive.volume.startswith("/")]

    files = {f"cicustom {kind}": volume for kind, volume in custom_cloud_init_files(vm).items()}
    files["hookscript"] = values.get("hookscript", "")
    files |= {one.key: one.volume for one in vm.config.drives if one.is_cdrom and not is_cloud_init_volume(one.volume)}
    shared = {storage.name for storage in context.pve.storages(host) if storage.is_shared and storage.is_active}
    local = [key for key, volume in files.items() if ":" in volume and volume.partition(":")[0] not in shared]
    return sorted({*devices, *local})


def _needs_root(context: Context, vm: VmFacts, disks: MovedDisks) -> bool:
    """Return whether the API token lacks a privilege for the migration. Raise NodeFailed if root cannot step in."""
    pve, token = context.pve, context.config.api.token
    if token is None or pve.uses_ssh(vm.node):
        return False

    needed = [RequiredPrivilege(f"/vms/{vm.vmid}", ("VM.Migrate",), "migrate the VM")]
    if disks.storage:
        needed.append(RequiredPrivilege(f"/storage/{disks.storage}", ("Datastore.AllocateSpace",), "copy its disks"))
    missing = [need for need in needed if need.privilege not in pve.granted(need.path, node=vm.node)]
    if missing and not (pve.link(vm.node).may_fall_back_to_root and pve.has_root(vm.node)):
        cure = cure_for_missing_privileges(token.user, token.token_id)
        raise NodeFailed(f"the API token lacks {format_privileges(missing)}", "", cure)
    return bool(missing)


def _choose_memory_mib(context: Context, node: NodeFacts, host: str) -> int:
    """Return as much of the VM's size before a recovery as fits on the host, or 0 if that is no more than it has."""
    vm = node.found
    former_mib = vm_notes.read(vm.config).former_memory_mib or find_former_mib(context.journal, vm.config)
    if not former_mib or vm.status.is_ha_managed:  # homelab cannot restart such a VM
        return 0
    limits = _fit(context, node, host, former_mib).options.get(node.config.vm_name)
    memory_mib = 0 if limits is None else int(limits.get("memory", former_mib))  # None if the host cannot be read
    return memory_mib if memory_mib * MIB > vm.config.memory_bytes else 0


def _fit(context: Context, node: NodeFacts, host: str, memory_mib: int) -> Fit:
    """Return what would have to shrink if the VM ran on the host with this much memory."""
    config = VmConfig({**node.found.config.values, "memory": str(memory_mib)})
    stand_in = node.found if node.found.node == host else None
    return fit_to_hosts(context, [Arrival(node.config._replace(memory_mib=memory_mib), host, config, stand_in)])
