"""The home directory of the user who runs homelab, and the state directory in it."""

import os
from pathlib import Path


def home() -> Path:
    """Return the home directory, or `/` if the account has none."""
    try:
        return Path.home()
    except RuntimeError:
        return Path("/")


def state_root() -> Path:
    """Return $XDG_STATE_HOME/homelab, which has a directory for each cluster. A relative setting is ignored."""
    configured = Path(os.environ.get("XDG_STATE_HOME", ""))
    return (configured if configured.is_absolute() else home() / ".local" / "state") / "homelab"
