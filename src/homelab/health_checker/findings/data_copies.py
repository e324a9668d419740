"""Finds the copies of a data disk that are attached to a VM beside the real one. Read-only."""

from collections.abc import Iterator, Sequence

from homelab.clients.proxmox.client import Proxmox
from homelab.errors import or_none
from homelab.guest.access.qemu_agent import query_agent
from homelab.guest.storage.block_devices import read_disks
from homelab.guest.storage.fstab import DATA_MOUNT
from homelab.health_checker.findings.survey import Survey
from homelab.model import Drive, NodeFacts, Severity, VmFacts
from homelab.model.health import HealthFinding, HealthKind
from homelab.planning.os_disks import attached_os, data_copies
from homelab.planning.specification.data_disk import list_data_drives


def find_copies_by_serial(survey: Survey) -> Iterator[HealthFinding]:
    """Yield a finding for each VM in which several drives have the data disk's serial. Other VMs take no request."""
    for node in survey.nodes:
        drives = list_data_drives(node.found.config)
        if len(drives) > 1:
            yield _describe(survey, node, drives)


def find_copies_by_label(survey: Survey) -> Iterator[HealthFinding]:
    """Yield a finding for each VM with an extra disk whose file system has the label of the data disk.

    The guest has to be asked, because a copy loses its serial when it is detached and attached again.
    """
    for node in survey.running:
        drives = list_data_drives(node.found.config)
        if len(drives) == 1 and (copies := _list_labelled_drives(survey, node)):
            yield _describe(survey, node, [*drives, *copies])


def read_mounted_slot(pve: Proxmox, vm: VmFacts) -> str:
    """Return the slot of the disk that the VM has mounted as its data disk, or "" if its guest agent does not say."""
    has_slots_as_units = vm.config.values.get("scsihw", "").startswith("virtio-scsi")
    file_systems = query_agent(pve, vm).file_systems if vm.is_running and has_slots_as_units else ()
    unit = next((found.scsi_unit for found in file_systems if found.mount_point == DATA_MOUNT), None)
    return "" if unit is None else f"scsi{unit}"


def _list_labelled_drives(survey: Survey, node: NodeFacts) -> list[Drive]:
    config = node.found.config
    if not (attached_os.list_extra_drives(config) and survey.may_run_commands_in(node)):
        return []
    disks = or_none(lambda: read_disks(survey.log_in(node))) or ()
    return data_copies.list_labelled_drives(config, disks)


def _describe(survey: Survey, node: NodeFacts, drives: Sequence[Drive]) -> HealthFinding:
    vm = node.found
    mounted_slot = read_mounted_slot(survey.context.pve, vm)
    is_on_copy = mounted_slot != "" and not data_copies.is_on_original(vm, drives, mounted_slot)
    severity = Severity.ERROR if is_on_copy else Severity.WARNING
    problem = data_copies.describe(vm, drives, mounted_slot)
    return HealthFinding(HealthKind.DATA_DISK_COPY, node.config.vm_name, severity, problem, label=node.label)
