"""Looks for a copy of the data disk that the VM could mount after the step."""

from collections.abc import Iterator

from homelab.health_checker.disruption_hazards.inspection import Inspection
from homelab.health_checker.findings.data_copies import read_mounted_slot
from homelab.planning.disruption.hazards import Evidence
from homelab.planning.os_disks import data_copies
from homelab.planning.os_disks.attached_os import list_extra_drives
from homelab.planning.specification.data_disk import list_data_drives


def find_second_data_disk(inspection: Inspection) -> Iterator[Evidence]:
    vm = inspection.step.vm
    drives = list_data_drives(vm.config)
    if len(drives) == 1 and list_extra_drives(vm.config):
        drives += data_copies.list_labelled_drives(vm.config, inspection.guest_disks)
    if len(drives) > 1:
        problem = data_copies.describe(vm, drives, read_mounted_slot(inspection.context.pve, vm))
        yield Evidence(problem.why, problem.cure)
