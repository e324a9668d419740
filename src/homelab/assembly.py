"""Retired: scripts for earlier versions began here, and learn where they begin now."""

from typing import NoReturn

from homelab.runtime.invocation import OPENED


def connect(*_arguments: object, **_options: object) -> NoReturn:
    """Raises TypeError, which shows the new call."""
    raise TypeError(f"homelab.assembly.connect is retired; call it so: {OPENED}K3sManager(context)")
