"""The VMID under which runs have last seen each VM. A restored copy has the same name and UUID, but another VMID."""

from contextlib import suppress

from homelab.errors import Failed
from homelab.state.journal import Journal

VM_SEEN = "vm-seen"


def read_vmid(journal: Journal, vm_name: str) -> int | None:
    entry = journal.latest((VM_SEEN,), vm=vm_name)
    return entry.get("vmid") if entry else None


def record_vmid(journal: Journal, vm_name: str, vmid: int) -> None:
    """Record the VMID if it is new. A failure is ignored, because a healthy run does not depend on the journal."""
    if read_vmid(journal, vm_name) != vmid:
        with suppress(Failed):
            journal.note(VM_SEEN, vm=vm_name, vmid=vmid)
