"""Records that a new OS has had its second boot, so that later runs do not restart an unreachable VM again."""

from homelab.model import VmFacts
from homelab.state import vm_notes
from homelab.state.journal import Journal

SECOND_BOOT = "second-boot"


def has_had(journal: Journal, vm: VmFacts) -> bool:
    return journal.latest((SECOND_BOOT,), system=_identify_os(vm)) is not None


def record(journal: Journal, vm: VmFacts) -> None:
    journal.note(SECOND_BOOT, system=_identify_os(vm))


def _identify_os(vm: VmFacts) -> str:
    """Return a name for this installation. After a rollback, the next one has the same UUID and volume name."""
    rebuild = vm_notes.read(vm.config).unfinished_rebuild
    return f"{vm.config.uuid} since {int(rebuild.started_at if rebuild else vm.config.created_at)}"
