"""The journal entries about scheduled renewals that have failed, which are not repeated in the same night."""

from homelab.state.journal import Journal

RENEWAL_FAILED = "renewal-failed"
PAUSE_S = 20 * 3600
"""Less than a day, so that a failure at the end of one night's window does not cost the next night."""


def record(journal: Journal, vm_name: str) -> None:
    journal.note(RENEWAL_FAILED, vm=vm_name)


def is_recent(journal: Journal, vm_name: str) -> bool:
    """Return whether the VM's last failure is less than PAUSE_S ago. One from the future does not count."""
    entry = journal.latest((RENEWAL_FAILED,), vm=vm_name)
    return entry is not None and 0 <= journal.now - entry["at"] < PAUSE_S
