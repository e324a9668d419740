"""Looks for an old OS disk that the VM could boot from after the step."""

from collections.abc import Iterator

from homelab.health_checker.disruption_hazards.inspection import Inspection
from homelab.planning.disruption.hazards import Evidence
from homelab.planning.os_disks.attached_os import describe_detaching


def find_second_os(inspection: Inspection) -> Iterator[Evidence]:
    """Yield each disk that the guest or its storage shows to be an OS disk."""
    vm = inspection.step.vm
    found = [attached for attached in inspection.attached_systems if attached.is_certain]
    present = [attached for attached in found if attached.drive.key not in inspection.step.values]
    for attached in found:
        cure = describe_detaching(vm, present) if attached in present else "Remove that disk from VM_OPTIONS."
        yield Evidence(attached.why, cure)


def find_possible_second_os(inspection: Inspection) -> Iterator[Evidence]:
    """Yield each disk that is only suspected."""
    yield from (Evidence(attached.why) for attached in inspection.attached_systems if not attached.is_certain)
