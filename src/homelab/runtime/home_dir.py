"""The home directory of the user who runs homelab."""

from pathlib import Path


def home() -> Path:
    """Return the home directory, or `/` if the account has none."""
    try:
        return Path.home()
    except RuntimeError:
        return Path("/")
