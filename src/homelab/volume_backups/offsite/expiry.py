"""Decides which off-site copies expire. Pure."""

from collections.abc import Collection, Sequence

from homelab.model.archive import Archive
from homelab.model.offsite import Copy
from homelab.volume_backups import retention
from homelab.volume_backups.places import StorePlace


def list_expired(history: Sequence[Copy], installation: str, protected_names: Collection[str] = ()) -> list[Copy]:
    """Return the copies of one VM, of the state or of the settings that no rule keeps.

    Whole ones expire as in a store, unless an earlier installation has sent them. A damaged one may be better than
    nothing, so it stays until a whole one is at least as new.
    """
    whole = [copy for copy in history if not copy.is_damaged]
    newest_at = max((copy.saved_at for copy in whole), default=0)
    superseded = [copy for copy in history if copy.is_damaged and copy.saved_at <= newest_at]

    by_archive = {
        Archive(copy.id, "", 0, "", copy.saved_at, copy.size_bytes, is_protected=copy.name in protected_names): copy
        for copy in whole
        if copy.installation == installation
    }
    return [*superseded, *(by_archive[one] for one in retention.list_expired(list(by_archive), StorePlace.periods))]
