"""The journal entries which say that the owner has been told why scheduled runs renew nothing."""

from homelab.model import KnownImage
from homelab.state.journal import Journal

REFUSAL_REPORTED = "image-refusal-reported"


def claim_report(journal: Journal, image: KnownImage) -> bool:
    """Return True once for each image, and record that. Raises Failed.

    The record of ordinary warnings would forget this one between two renewal windows.
    """
    if journal.latest((REFUSAL_REPORTED,), image=image.sha256):
        return False
    journal.note(REFUSAL_REPORTED, image=image.sha256)
    return True
