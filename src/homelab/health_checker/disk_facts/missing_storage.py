"""Detects the VM disks whose storage is inactive, disabled, removed or empty. `recovery` has the ways back."""

from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from shlex import join

from homelab.clients.proxmox.client import Proxmox
from homelab.clients.proxmox.errors import is_storage_of_other_hosts, is_unknown_storage
from homelab.context import Context
from homelab.errors import Failed, Problem, join_hints, join_unique, or_none, run_hint, split_hints
from homelab.model import TAG_UNFINISHED, Drive, NodeFacts, Severity, VmFacts
from homelab.model.facts import LostDisks
from homelab.model.health import HealthFinding, HealthKind
from homelab.planning.advice.vm_definition import is_cloud_init_volume
from homelab.planning.guards.proxmox import VOLUME_OWNER, point_to_recovery
from homelab.planning.specification.data_disk import find_data_drive, uses_data_disk
from homelab.runtime.thread_pool import ThreadPool


def find_vms_without_storage(context: Context, running: Iterable[NodeFacts]) -> list[HealthFinding]:
    """Return a finding for each running VM that would not start again. One with `lost_disks` has a cause instead."""

    def check(node: NodeFacts) -> HealthFinding | None:
        lost = find_lost_disks(context.pve, node.found)
        if lost is None:
            return None
        problem = _advise_while_running(node.found, lost)
        problem = problem._replace(what=f"{node.vm_title} would not start again: {problem.what}")
        return HealthFinding(HealthKind.STORAGE_MISSING, node.config.vm_name, Severity.ERROR, problem, label=node.label)

    def is_doubtful(vm: VmFacts) -> bool:
        # Proxmox lists an inactive storage without a size, and a disabled one not at all.
        working = {one.name for one in context.result.storages if one.node == vm.node and one.total_bytes}
        return not vm.config.needed_storages <= working

    doubtful = [node for node in running if node.lost_disks is None and is_doubtful(node.found)]
    with ThreadPool() as pool:
        return [finding for finding in pool.map(check, doubtful) if finding]


def _advise_while_running(vm: VmFacts, lost: LostDisks) -> Problem:
    """Return the problem of a VM that still works. The steps of a recovery are offered only once it is off."""
    if not lost.drives:
        return lost.problem
    return lost.problem._replace(
        cure=join_hints(
            *(hint for hint in split_hints(lost.problem.cure) if str(hint) != point_to_recovery()),
            f"If it is gone for good, copy what you need out of the VM, shut it down on {vm.node}, and look again.",
        )
    )


def find_lost_disks(pve: Proxmox, vm: VmFacts) -> LostDisks | None:
    """Return why the VM lacks disks that it needs to start. Return None if it has them, or if that is unknown."""
    losses = []
    for storage in sorted(vm.config.needed_storages):
        attached = (drive for drive in vm.config.drives if drive.storage == storage and not drive.is_unused)
        drives = [drive for drive in attached if is_cloud_init_volume(drive.volume) or not drive.is_cdrom]
        if loss := _examine_storage(pve, vm, storage, drives):
            losses.append(loss)
    if not losses:
        return None

    what = "; ".join(str(loss.problem) for loss in losses)
    cure = join_unique(loss.problem.cure for loss in losses)
    lost = tuple(drive for loss in losses for drive in loss.drives)
    holder = find_data_drive(vm.config) if uses_data_disk(vm.config) else vm.config.system_drive
    # A VM that runs keeps its open disks when their storage is only removed or disabled.
    faults = (loss for loss in losses if not (loss.is_storage_removed or loss.is_storage_disabled))
    failed = [drive for loss in faults for drive in loss.drives]
    return LostDisks(
        Problem(what, "", join_hints(cure, point_to_recovery() if lost else "")),
        lost,
        has_k3s_data=holder in lost,
        is_storage_removed=any(loss.is_storage_removed for loss in losses),
        is_storage_active=any(loss.is_storage_active for loss in losses),
        is_storage_disabled=any(loss.is_storage_disabled for loss in losses),
        is_fatal=holder in failed or vm.config.system_drive in failed,
    )


def _examine_storage(pve: Proxmox, vm: VmFacts, storage: str, drives: Sequence[Drive]) -> LostDisks | None:
    """Return what is lost of the VM's drives on one storage. This takes one request if nothing is."""
    try:
        volumes = pve.missing_disks(vm.node, vm.vmid, [drive.volume for drive in drives]) or ()
    except Failed as error:
        return _examine_activation(pve, vm, storage, drives, error)

    missing = tuple(drive for drive in drives if drive.volume in volumes)
    if missing and _is_gone(pve, vm, storage):
        return _examine_removal(pve, vm, storage)

    # A start creates a missing cloud-init drive. A volume without a VMID, such as an iSCSI LUN, is never listed.
    disks = [drive for drive in missing if not drive.is_cdrom and VOLUME_OWNER.search(drive.volume)]
    if not disks or TAG_UNFINISHED in vm.config.tags:  # an interrupted run may have deleted them itself
        return None
    what = f"{_name_disks(disks, storage)}, which no longer has them"
    problem = Problem(what, "", f"Check that the storage is mounted on {vm.node}.")
    lost = tuple(drive for drive in missing if drive in disks or drive.is_cdrom)
    return LostDisks(problem, lost, is_storage_active=True)


def _examine_activation(
    pve: Proxmox, vm: VmFacts, storage: str, drives: Sequence[Drive], error: Failed
) -> LostDisks | None:
    """Return the loss if Proxmox cannot activate the storage. `error` is that of the attempt to list it.

    A loose cable looks the same as a dead drive. A disabled storage may hide one, since that ends its errors.
    """
    state = next((one for one in or_none(lambda: pve.storages(vm.node)) or () if one.name == storage), None)
    if state is None or state.is_active:
        return None

    condition = "unavailable"
    if is_storage_of_other_hosts(error):
        condition = "limited to other hosts"
        cure = f"Add {vm.node} to the nodes of storage {storage} under Datacenter > Storage."
    elif not state.is_enabled:
        condition = "disabled"
        cure = run_hint(f"To enable the storage, run on {vm.node}:", join(["pvesm", "set", storage, "--disable", "0"]))
    elif state.is_shared:
        cure = f"Check the server that provides storage {storage}, and its network."
    else:
        cure = f"Bring storage {storage} back on {vm.node}: check the cable of its drive, and mount or unlock it."

    if state.is_shared:  # a NAS often comes up long after its hosts
        removal = "If that storage is gone for good, remove it under Datacenter > Storage, and look again."
        cure = join_hints(cure, removal)
    problem = Problem(f"{_name_disks(drives, storage)}, which is {condition}", "", cure)
    return LostDisks(problem, () if state.is_shared else tuple(drives), is_storage_disabled=not state.is_enabled)


def find_missing_storage(pve: Proxmox, vm: VmFacts) -> Problem | None:
    """Return why the VM cannot start if one of its storages was renamed or removed.

    Return None unless Proxmox itself reports the storage as unknown. Unused disks do not prevent a start.
    """
    own = {drive.storage for drive in vm.config.drives if f"vm-{vm.vmid}-" in drive.volume and not drive.is_unused}
    needed = sorted(own & vm.config.needed_storages)
    missing = next((storage for storage in needed if _is_gone(pve, vm, storage)), None)
    if missing is None:
        return None

    return _advise_while_running(vm, _examine_removal(pve, vm, missing))


def _examine_removal(pve: Proxmox, vm: VmFacts, missing: str) -> LostDisks:
    """Return the loss of a storage that Proxmox no longer has. No drive is lost if it was only renamed."""
    on_storage = (drive for drive in vm.config.drives if drive.storage == missing)
    drives = [drive for drive in on_storage if is_cloud_init_volume(drive.volume) or not drive.is_cdrom]
    what = f"{_name_disks(drives, missing)}, which no longer exists in Proxmox"

    disks = [drive for drive in drives if drive in vm.config.attached_disks]
    if not disks and (system := vm.config.system_drive):  # Proxmox fills a new cloud-init drive at the next start
        cloud_init_drives = {drive.key: f"{system.storage}:cloudinit" for drive in drives if drive.is_cdrom}
        return LostDisks(Problem(what, "", _qm_set_hint(vm, cloud_init_drives)), is_storage_removed=True)

    # A storage that has all of these disks under the same names is probably the missing one, renamed.
    for storage, volumes in _unreferenced_volumes(pve, vm).items():
        matching = [drive for drive in drives if drive.volume.replace(f"{missing}:", f"{storage}:", 1) in volumes]
        if all(disk in matching for disk in disks):
            settings = {
                drive.key: vm.config.values[drive.key].replace(f"{missing}:", f"{storage}:", 1) for drive in matching
            }
            cure = f"If {missing} was renamed to {storage}, update the disks of the VM. {_qm_set_hint(vm, settings)}"
            problem = Problem(what, f"storage {storage} has disks with the same names", cure)
            return LostDisks(problem, is_storage_removed=True)

    problem = Problem(what, "", f"Add storage {missing} again under Datacenter > Storage.")
    return LostDisks(problem, tuple(drive for drive in drives if not drive.is_unused), is_storage_removed=True)


def _name_disks(drives: Sequence[Drive], storage: str) -> str:
    return f"it has disks ({', '.join(drive.key for drive in drives)}) on storage {storage}"


def _is_gone(pve: Proxmox, vm: VmFacts, storage: str) -> bool:
    try:
        pve.list_vm_disks(vm.node, storage, vm.vmid)
    except Failed as error:
        return is_unknown_storage(error)
    return False


def _unreferenced_volumes(pve: Proxmox, vm: VmFacts) -> dict[str, set[str]]:
    """Return, for each readable storage, the volumes with the VM's VMID that its config does not list."""
    referenced = {drive.volume for drive in vm.config.drives}
    by_storage = {}
    with suppress(Failed):
        for storage in pve.storages(vm.node):
            if "images" in storage.content and storage.is_active:
                rows = pve.list_vm_disks(vm.node, storage.name, vm.vmid) or ()
                by_storage[storage.name] = {row.volume for row in rows} - referenced
    return by_storage


def _qm_set_hint(vm: VmFacts, values: Mapping[str, str]) -> str:
    argv = [arg for key, text in values.items() for arg in (f"--{key}", text)]
    return run_hint(f"While the VM is stopped, run this on {vm.node}:", f"qm set {vm.vmid} {join(argv)}")
