"""Opens and closes what a run shares: connections, locks, trust and token privileges."""

from homelab.context.lifecycle import Context, opened

__all__ = ["Context", "opened"]
