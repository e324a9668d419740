"""Gives a VM another system disk and keeps the one that it had, so that this can be taken back at any time."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import NamedTuple

from homelab.clients.proxmox.client import Proxmox
from homelab.context import Context
from homelab.errors import HomelabError, Interrupted, InUse, NodeFailed, TakenBack
from homelab.k3s_manager import K3sManager
from homelab.model import (
    CLAIMED_S,
    TAG_UNFINISHED,
    Claim,
    DataMigration,
    ImageOnNode,
    KnownImage,
    NodePlan,
    Rebuild,
    VmConfig,
    VmFacts,
    VmSpec,
)
from homelab.model.settings import GuestConfig
from homelab.planning.data_disk import is_in_use, is_rebuild_mark_stale, with_use_noted
from homelab.planning.vm_spec import settings_of_new_system
from homelab.runtime.invocation import command
from homelab.state import vm_notes
from homelab.state.journal import note_taken_out, taken_out
from homelab.vm_manager import power
from homelab.vm_manager.provision import note_new_disk, prepare_first_start
from homelab.vm_manager.rebuild import host_paths, user_data
from homelab.vm_manager.rebuild.copy_old_disk import copy_folders, copy_member, take_out

CHANGED = re.compile(r"cores|memory|cpu|net\d+|ciuser|sshkeys|ciupgrade|nameserver|ipconfig0")
ADDED = re.compile(r"agent|serial0|ide\d")
"""What a rebuild may change in a VM, and what it only adds; nothing else in the notes is obeyed."""


class HalfRebuilt(NodeFailed):
    """The VM is left between its old and its new system; the next run goes on with it."""


class SystemDisk(NamedTuple):
    """What a VM is to boot from, as Proxmox.put_disk takes it.

    A new disk grows to `size_bytes`, and the VM gets `settings` with it; else it is one that the VM has already.
    """

    disk: str
    is_new: bool = False
    import_path: str | None = None
    image: KnownImage | None = None
    size_bytes: int = 0
    settings: Mapping[str, str] = {}


def new_system(spec: VmSpec, image: ImageOnNode, guest: GuestConfig, vm: VmFacts) -> SystemDisk:
    """The cloud image on a new disk, with the VM's size and network as `.env` has them."""
    imported = "" if image.needs_root else f",import-from={image.source}"
    return SystemDisk(
        f"{spec.disk_storage}:0{imported}",
        is_new=True,
        import_path=image.source if image.needs_root else None,
        image=image.known,
        size_bytes=spec.disk_bytes,
        settings=settings_of_new_system(spec, guest, vm.config),
    )


def settle_restored(pve: Proxmox, vm: VmFacts) -> VmFacts:
    """Take the marks of a rebuild from a VM whose backup or snapshot was made during it; returns the VM then."""
    if not is_rebuild_mark_stale(vm.config):
        return vm
    record = vm_notes.read(vm.config)
    return vm_notes.save(pve, vm, record.set_back()._replace(tags=record.tags - {TAG_UNFINISHED}))


class Rebuilder:
    """Changes the system disks of VMs; what happens to their members meanwhile is decided in membership.py."""

    def __init__(self, context: Context, k3s: K3sManager) -> None:
        self._context = context
        self._pve = context.pve
        self._journal = context.journal
        self._guest = context.config.guest
        self._k3s = k3s
        self._say = context.report.progress
        self.begun: set[str] = set()
        """The nodes whose VM has been switched off to get another system."""

    @contextmanager
    def taken_back_on_errors(self, vm: VmFacts, rebuild: Rebuild) -> Iterator[None]:
        """Raises TakenBack for an error inside the block, or HalfRebuilt if the next run has to go on."""
        try:
            yield
        except (Interrupted, HalfRebuilt):
            raise
        except InUse as error:  # nor can it be taken back
            raise HalfRebuilt(f"{vm.title} is half rebuilt", str(error), error.cure) from error
        except HomelabError as error:
            raise self._take_back(vm, rebuild, error) from error

    def begin(self, node: NodePlan, disk: SystemDisk, boot_id: str, *, copies_folders: bool) -> Rebuild:
        """Note in the VM what it is now, unless an earlier run has done so. See Rebuild for the arguments."""
        vm = node.facts.found
        record = vm_notes.load(self._pve, vm)
        config = record.config
        self._k3s.guests.keep_for_disk(config)
        rebuild = record.rebuild or self._seen(vm, config, disk, boot_id)._replace(
            copies_data=node.facts.data_migration is DataMigration.FROM_OLD_DISK, copies_folders=copies_folders
        )
        now = {key: config.values.get(key) for key in disk.settings}
        rebuild = rebuild._replace(settings={**now, **rebuild.settings})
        if rebuild.is_lost:  # a disk of the same name may get another key
            record = record._replace(noted_key=None, is_key_unseen=False)
        if is_in_use(config) and record.data_disk is None:  # noted later, it would seem newer than this system
            record = with_use_noted(record, rebuild.at)
        claim = Claim(self._journal.owner, self._journal.now + CLAIMED_S)
        tags = record.tags | {TAG_UNFINISHED}
        vm_notes.save(self._pve, vm, record._replace(replaced_at=rebuild.at, rebuild=rebuild, claim=claim, tags=tags))
        self.begun.add(node.name)
        return rebuild

    def _seen(self, vm: VmFacts, config: VmConfig, disk: SystemDisk, boot_id: str) -> Rebuild:
        drive = config.system_drive
        if drive is None:
            raise NodeFailed(
                f"VM {config.name} (vmid={vm.vmid}) is not rebuilt",
                f"its boot order names no disk ({config.values.get('boot', 'none')})",
                f"on {vm.node}: qm set {vm.vmid} --boot order=DISK",
            )
        return Rebuild(
            at=self._journal.now,
            drive=drive.key,
            disk=config.values[drive.key],
            was_running=vm.status.status == "running",
            is_new=disk.is_new,
            boot_id=boot_id,
            image=disk.image,
            is_lost=self._is_lost(vm, config.volume(drive.key)),
            generation=config.generation,
            host_key=vm_notes.read(config).host_key,
        )

    def _is_lost(self, vm: VmFacts, volume: str) -> bool:
        """Is a disk of the VM gone from its storage? False if that cannot be read."""
        return bool(self._pve.missing_disks(vm.node, vm.vmid, (volume,)))

    def come_up(self, node: NodePlan, rebuild: Rebuild, disk: SystemDisk) -> VmFacts:
        """Put the disk in, start the VM and wait for a login, and provision a new OS. Can be repeated."""
        host = node.facts.found.node
        vmid = node.facts.found.vmid
        guest = self._guest
        if not self.has_new_disk(node.facts.found, rebuild):
            self._delete_taken_out(node.facts.found, rebuild)
            self._switch_off(node)
            self._say(f"{node.name}: giving {node.facts.vm_title} another system disk")
            note_new_disk(self._pve, self._journal, host, vmid, disk.disk.partition(":")[0])
            text = f"{disk.disk}{_options_of(rebuild.disk)}"
            self._pve.put_disk(
                host, vmid, rebuild.drive, text, import_path=disk.import_path, is_old_lost=rebuild.is_lost
            )
        self._take_old_disk_out(node.facts.found, rebuild)
        if self._pve.status_when_free(host, vmid).status != "running":
            if disk.settings:
                self._pve.set_vm(host, vmid, disk.settings)
            # a password that is set again has cloud-init make new host keys
            if disk.is_new and not (rebuild.reads_old_disk and self._has_let_us_in(host, vmid)):
                prepare_first_start(self._pve, guest, host, vmid, disk.size_bytes, drive=rebuild.drive)
            self._pve.start_vm(host, vmid, timeout_s=guest.start_timeout_s)
        now = self._pve.vm(host, vmid)
        if rebuild.reads_old_disk:
            copy = copy_member if rebuild.copies_data else copy_folders
            now = copy(self._context, self._k3s, node._replace(facts=node.facts._replace(vm=now)), rebuild)
        self._k3s.guests.forget(now)
        self._k3s.data_disks.ensure_mounted(node.config, now)
        if is_in_use(now.config):
            host_paths.check_mounts_of_pods(self._context, self._k3s, node, now)
        self._k3s.provisioner.provision(node, now)
        return now

    def _has_let_us_in(self, host: str, vmid: int) -> bool:
        config = self._pve.vm_config(host, vmid)
        return bool(vm_notes.read(config).host_key)

    def _take_old_disk_out(self, vm: VmFacts, rebuild: Rebuild) -> None:
        """If it is still plugged in, for a copy that was broken off."""
        if rebuild.reads_old_disk:
            take_out(self._pve, vm, rebuild)

    def _switch_off(self, node: NodePlan) -> None:
        """In order, since the old system may be wanted again; a paused one cannot do that."""
        vm = node.facts.found
        if vm.is_running:
            user_data.save_before_shutdown(self._context, self._k3s, node)
            power.stop_k3s(self._context, self._k3s, node)
            self._say(f"{vm.node}: shutting VM {vm.config.name} down")
            self._pve.shut_down_vm(vm.node, vm.vmid)
        else:
            self._pve.stop_vm(vm.node, vm.vmid)

    def _take_back(self, vm: VmFacts, rebuild: Rebuild, failure: HomelabError) -> NodeFailed:
        """Give the VM its old system disk and settings; returns the error to raise."""
        title = vm.title
        before, failed = ("old", "new") if rebuild.is_new else ("present", "earlier")
        why = f"its {failed} system failed: {failure}"
        try:
            has_new_disk = self.has_new_disk(vm, rebuild)
            # one that has not started cannot be the image's fault alone, as when the host has no memory left
            has_run = has_new_disk and self._pve.status_when_free(vm.node, vm.vmid).status == "running"
            has_worked = has_run and rebuild.reads_old_disk and self._has_let_us_in(vm.node, vm.vmid)
            self.set_back(vm, rebuild, is_image_bad=has_run and not has_worked)
        except Interrupted:
            raise
        except HomelabError as error:
            why = f"{why}; and its {before} system disk cannot be put back now: {error}"
            return HalfRebuilt(f"{title} is half rebuilt", why, f"{failure.cure or error.cure}; then run again")
        if not has_new_disk:
            return TakenBack(f"{title} is not replaced", str(failure), failure.cure)
        return TakenBack(f"{title} has its {before} system back", why, failure.cure)

    def has_new_disk(self, vm: VmFacts, rebuild: Rebuild) -> bool:
        """Has the VM got another system disk since the rebuild began?"""
        volume = self._pve.vm_config(vm.node, vm.vmid, is_current=True).volume(rebuild.drive)
        return volume != rebuild.volume or (rebuild.is_lost and not self._is_lost(vm, volume))

    def accept(self, vm: VmFacts) -> VmFacts:
        """End an earlier run's rebuild as if the new system were in use, so that the VM can go back from it."""
        return vm_notes.save(self._pve, vm, vm_notes.load(self._pve, vm).finished())

    def give_up(self, vm: VmFacts, rebuild: Rebuild, reason: HomelabError) -> None:
        """End an earlier run's rebuild that cannot go on. Raises HalfRebuilt if the VM has its new disk already."""
        if self.has_new_disk(vm, rebuild):
            title = f"{vm.title} is only half rebuilt"
            raise HalfRebuilt(title, str(reason), reason.cure or "run again") from reason
        self.set_back(vm, rebuild)

    def set_back(self, vm: VmFacts, rebuild: Rebuild, *, is_image_bad: bool = False) -> None:
        """Make the VM what it was before the rebuild, and start it if it ran, as far as it starts. Can be repeated.

        `is_image_bad`: the new system has run, and could not be used.
        """
        host = vm.node
        vmid = vm.vmid
        if rebuild.copies_data and is_in_use(self._pve.vm_config(host, vmid)):
            why = "its k3s goes on with the data disk, which that system does not know"
            raise NodeFailed(f"{vm.title} cannot have its old system back", why, f"to finish the new one: {command()}")
        self._take_old_disk_out(vm, rebuild)
        config = self._pve.vm_config(host, vmid)
        failed = config.volume(rebuild.drive)
        has_new_disk = self.has_new_disk(vm, rebuild)
        is_waiting = not has_new_disk and failed != rebuild.volume  # somebody started the VM: it comes at its next stop
        if has_new_disk:
            if rebuild.is_lost or rebuild.volume not in {drive.volume for drive in config.unused_drives}:
                title = f"{vm.title} cannot have its old system back"
                raise NodeFailed(title, f"{rebuild.volume} is gone", f"on {host}: qm config {vmid}")
            self._say(f"{host}: putting the old system disk of VM {vm.config.name} back")
            self._pve.stop_vm(host, vmid)
            self._k3s.guests.log_out(vm)
        if has_new_disk or is_waiting:
            note_taken_out(self._journal, host, vmid, failed if rebuild.is_new else "")
            self._pve.put_disk(host, vmid, rebuild.drive, rebuild.disk)  # alone in its write: else it may be lost
        self._delete_taken_out(vm, rebuild)
        config = self._pve.vm_config(host, vmid)
        before = {key: text for key, text in rebuild.settings.items() if CHANGED.fullmatch(key)}
        wanted = {key: text for key, text in before.items() if text is not None and config.values.get(key) != text}
        record = vm_notes.read(config).set_back()._replace(tags=config.tags - {TAG_UNFINISHED})
        if is_image_bad and rebuild.image:
            record = record._replace(refused_image=rebuild.image.sha256)
        settings = [key for key, text in rebuild.settings.items() if text is None and key in config.values]
        added = [key for key in settings if CHANGED.fullmatch(key) or ADDED.fullmatch(key)]
        vm_notes.save(self._pve, vm, record, settings=wanted, delete=added)
        if rebuild.was_running:
            try:
                self._pve.start_vm(host, vmid, timeout_s=self._guest.start_timeout_s)
            except Interrupted:
                raise
            except HomelabError as error:
                self._say(f"{host}: VM {vm.config.name} has its old system, but does not start: {error}")

    def _delete_taken_out(self, vm: VmFacts, rebuild: Rebuild) -> None:
        """Delete the disk of a new system that this rebuild has taken out again, in this run or an earlier one.

        If that fails, it stays in the VM as an unused disk.
        """
        volume = taken_out(self._journal, vm.node, vm.vmid, since=rebuild.at)
        config = self._pve.vm_config(vm.node, vm.vmid)
        unused = next((drive.key for drive in config.unused_drives if drive.volume == volume), "")
        if unused:
            try:
                self._pve.set_vm(vm.node, vm.vmid, {}, delete=(unused,), digest=config.digest)
            except HomelabError as error:
                self._say(f"{vm.node}: {volume}, of the system that failed, is left as {unused}: {error}")


def _options_of(disk: str) -> str:
    """Those of a disk that its successor has too, such as its cache; with a comma before each."""
    return "".join(f",{option}" for option in disk.split(",")[1:] if not option.startswith(("size=", "format=")))
