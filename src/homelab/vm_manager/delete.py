"""Deletes a VM: removes it from k3s, then destroys it, checking before each step that nothing has changed."""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import nullcontext

from homelab.clients.proxmox.client import Proxmox
from homelab.errors import HomelabError, InUse, NodeFailed, NotThere, StillMember
from homelab.k3s_manager import K3sManager
from homelab.model import (
    MEMBER_TAGS,
    TAG,
    TAG_UNFINISHED,
    Drive,
    Guard,
    OldSystem,
    VmConfig,
    VmFacts,
    VmRecord,
)
from homelab.planning import guards
from homelab.planning.vm_spec import DESCRIPTION
from homelab.state import vm_notes


def delete_vm(
    pve: Proxmox,
    vm: VmFacts,
    members: K3sManager | None,
    look_again: Callable[[], object],
    *,
    leaves_first: bool = False,
    keeps_added_disks: bool = False,
) -> VmConfig | None:
    """Delete the VM and its disks; returns once Proxmox reports it gone.

    It is stopped before it is removed from k3s, so that it cannot register again; `leaves_first` reverses that. Without
    `members` its Node stays in the cluster. `look_again` raises NodeFailed if a guard applies by now. With
    `keeps_added_disks` see delete_all_but_added_disks, which returns the config of a VM that stays with them.

    Raises StillMember while the VM is still a member, though it may be off by then, and NodeFailed if it has changed
    since `vm` was read.
    """
    name = vm.config.name.lower()
    uuid = vm.config.uuid
    check_unchanged(pve, vm)
    prepared = members.changes.prepared(uuid, is_running=vm.is_running) if members else nullcontext(False)
    with prepared as needs_recheck:
        if needs_recheck:
            _recheck(look_again)
            check_unchanged(pve, vm)
        if members and leaves_first:
            members.changes.remove(name, uuid, is_off=False)
        stopped = _power_off(pve, vm)
        if members:
            members.changes.remove(name, uuid)
    check_unchanged(pve, stopped)
    if keeps_added_disks:
        return delete_all_but_added_disks(pve, stopped)
    pve.delete_vm(vm.node, vm.vmid)
    return None


# --- the disks that a person has added --------------------------------------------------------------------------------


DISKS_OF = "disks-of-"
MAX_NAME = 63
FOR_FIRST_BOOT = re.compile(
    r"ci(?:user|password|custom|type|upgrade)|ipconfig\d+|sshkeys|nameserver|searchdomain|onboot"
)


def delete_all_but_added_disks(pve: Proxmox, vm: VmFacts) -> VmConfig | None:
    """Delete a VM that is off, but no disk that a person has added. Returns None if nothing of it is left.

    Proxmox deletes a VM's own disks with it, unplugged ones too, and can only give them to another VM, which not every
    storage allows. So the VM stays with them, under another name and without all else; then its config is returned. If
    this is interrupted, it can be repeated: the VM's notes call its own disks old system disks meanwhile.
    """
    node = vm.node
    vmid = vm.vmid
    config = pve.vm_config(node, vmid)
    added = guards.data_drives(config)
    volumes = {drive.volume for drive in added}
    config = vm_notes.save(pve, vm, _without_old_disks(vm_notes.read(config), volumes)).config
    if plugged := _plugged(added):
        config = pve.set_vm(node, vmid, {}, delete=plugged, digest=config.digest)
    if not any(drive.volume in volumes for drive in config.drives):
        pve.delete_vm(node, vmid)
        return None
    if plugged := _plugged(_own_drives(config)):
        noted = _with_old_disks(vm_notes.read(config), [drive for drive in _own_drives(config) if drive.key in plugged])
        config = vm_notes.save(pve, vm, noted).config
        config = pve.set_vm(node, vmid, {}, delete=plugged, digest=config.digest)
    if unused := [drive.key for drive in _own_drives(config)]:
        config = pve.set_vm(node, vmid, {}, delete=unused, digest=config.digest)
    values = {
        "name": f"{DISKS_OF}{config.name}"[:MAX_NAME].rstrip("-."),
        "tags": ";".join(sorted(config.tags - MEMBER_TAGS - {TAG, TAG_UNFINISHED})),
        "description": _notes_beside_disks(vm, config, users_of_disks(pve, config, vmid)),
    }
    return pve.set_vm(node, vmid, values, delete=list(filter(FOR_FIRST_BOOT.fullmatch, config.values)))


def _plugged(drives: Iterable[Drive]) -> list[str]:
    return [drive.key for drive in drives if not drive.key.startswith("unused")]


def _own_drives(config: VmConfig) -> list[Drive]:
    added = guards.data_drives(config)
    return [drive for drive in config.drives if drive not in added]


def _without_old_disks(record: VmRecord, volumes: Collection[str]) -> VmRecord:
    """Call none of these an old system disk: a new disk may have the name of a deleted one."""
    left = record.without_old_systems(volumes)
    return left._replace(rebuild=None) if left.rebuild and left.rebuild.old_system.volume in volumes else left


def _with_old_disks(record: VmRecord, drives: Iterable[Drive]) -> VmRecord:
    """Name these disks as guards.data_drives has to find them once they are unplugged."""
    olds = (OldSystem(drive.volume, drive.options.get("size", "?"), 0) for drive in drives if not drive.is_cdrom)
    return record._replace(replaced_systems=(*record.replaced_systems, *olds))


def without_own_notes(text: str) -> str:
    """A VM's notes without what homelab has written there."""
    return vm_notes.without_record(text).replace(DESCRIPTION, "").strip()


def users_of_disks(pve: Proxmox, config: VmConfig, vmid: int) -> dict[str, str]:
    """The other VMs that have a disk of this one too, or may have it, by volume. Raises HomelabError."""
    volumes = [drive.volume for drive in config.drives if not drive.is_cdrom]
    found: dict[str, str] = {}
    for row in pve.cluster_vms() if volumes else ():
        if row.is_container or row.vmid == vmid:
            continue
        title = f"VM {row.name or '(no name)'} (vmid={row.vmid}) on {row.node}"
        try:
            used = {drive.volume for drive in pve.vm_config(row.node, row.vmid).drives}
        except NotThere:
            continue
        except HomelabError:
            used = set(volumes)
            title = f"perhaps {title}, which cannot be read,"
        found |= {volume: title for volume in volumes if volume in used}
    return found


def _notes_beside_disks(vm: VmFacts, config: VmConfig, users: Mapping[str, str]) -> str:
    """What its owner wrote, and what the VM is for now."""
    own = without_own_notes(config.notes)
    what = f"homelab has deleted the VM {vm.config.name}. What is left are the disks that somebody had added to it."
    return "\n\n".join([*filter(None, [own]), what, *next_steps(vm, config, users)])


def next_steps(vm: VmFacts, left: VmConfig, users: Mapping[str, str]) -> Iterator[str]:
    """What to do with the disks that delete_all_but_added_disks has `left` in a VM; `users`: see users_of_disks.

    A disk gets another name when it is given to a VM, and is gone after `qm destroy`: both would take it from its user.
    """
    free = next((drive.key for drive in left.unused_drives if drive.volume not in users), "")
    if free:
        move = f"qm disk move {vm.vmid} {free} --target-vmid VMID --target-disk scsi1"
        yield f"To give one to another VM, on {vm.node}: {move}"
    for volume, user in users.items():
        yield f"Do not delete VM {vm.vmid}: {user} uses {volume}"
    if not users:
        is_it = f"qm config {vm.vmid} | grep -q '^name: {DISKS_OF}'"  # Proxmox gives its VMID to another VM later
        yield f"To delete them, on {vm.node}: {is_it} && qm destroy {vm.vmid}"


# --- checks before each step ------------------------------------------------------------------------------------------


def _recheck(look_again: Callable[[], object]) -> None:
    try:
        look_again()
    except NodeFailed as error:
        raise StillMember(error.what, error.why, error.cure) from error


def _power_off(pve: Proxmox, vm: VmFacts) -> VmFacts:
    """Stop the VM and read its config again, since stopping applies pending changes."""
    if vm.status.status != "running":
        return vm
    status = pve.stop_vm(vm.node, vm.vmid)
    off = VmFacts(vm.node, vm.vmid, status, pve.vm_config(vm.node, vm.vmid), vm.pool)
    if (off.config.name, off.config.uuid, off.config.tags) != (vm.config.name, vm.config.uuid, vm.config.tags):
        raise _changed(vm, off)
    return off


def check_unchanged(pve: Proxmox, seen: VmFacts, done: str = "deleted") -> None:
    """Raise InUse if the VM has changed since the decision that it is to be `done`, or if a task works on it.

    HA and replication are not part of the VM's config, so its digest does not cover them.
    """
    now = pve.vm(seen.node, seen.vmid)
    digests = {seen.config.digest, now.config.digest} - {""}
    if _identity_and_state(seen) != _identity_and_state(now) or len(digests) > 1:
        raise _changed(seen, now, done)
    if done == "deleted" and (jobs := pve.replication_jobs(seen.node, seen.vmid)):
        raise NodeFailed(
            f"{seen.title} is not deleted",
            f"it has been replicated since ({', '.join(jobs)})",
            guards.unreplicating(jobs),
        )
    refuse_if_busy(pve, seen, done)


def _identity_and_state(vm: VmFacts) -> tuple[object, ...]:
    return (
        vm.config.name,
        vm.config.uuid,
        vm.config.tags,
        vm.status.qmpstatus,
        vm.status.lock,
        vm.status.is_ha_managed,
    )


def _changed(seen: VmFacts, now: VmFacts, done: str = "deleted") -> InUse:
    return InUse(
        f"{seen.title} is not {done}",
        f"it has changed since it was checked (it is {now.status.qmpstatus} now)",
        "run again",
    )


def refuse_if_busy(pve: Proxmox, vm: VmFacts, done: str = "deleted") -> None:
    if running := pve.tasks(vm.node, vmid=vm.vmid, is_active=True):
        raise InUse(
            f"{vm.title} is not {done}",
            f"a Proxmox task is running on it ({running[0].kind})",
            f"wait for it to end: pvesh get /nodes/{vm.node}/tasks --vmid {vm.vmid} --source active; then run again",
        )


def refuse_if_guarded(vm: VmFacts, found: tuple[Guard, ...], done: str = "deleted") -> None:
    if found:
        raise NodeFailed(f"{vm.title} is not {done}", *guards.combined(found))
