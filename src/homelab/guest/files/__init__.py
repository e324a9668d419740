"""The files that homelab installs or runs in VMs. The programs among them use only Python's standard library."""

from importlib import resources


def read_file(name: str) -> str:
    """Return the text of a file in this directory."""
    return resources.files(__name__).joinpath(name).read_text("utf-8")
