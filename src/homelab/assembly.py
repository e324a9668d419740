"""The import path of a retired function. See homelab.compat."""

from homelab.compat import connect

__all__ = ["connect"]
