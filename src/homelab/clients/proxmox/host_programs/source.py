"""Prepares the programs of this folder for a host, where homelab is not installed."""

import re
from functools import cache
from importlib import resources

PACKAGE = "homelab.clients.proxmox.host_programs"
OWN_IMPORT = re.compile(rf"^from {re.escape(PACKAGE)}\.(\w+) import (?:\([^)]*\)|.*)\n", re.MULTILINE)
"""Matches `from homelab.clients.proxmox.host_programs.frames import BLOCK_BYTES`, also over several lines."""


def read_file(name: str) -> str:
    return resources.files(PACKAGE).joinpath(name).read_text(encoding="utf-8")


@cache
def join_modules(main: str) -> str:
    """Return the module as one program, in which those that it imports from come first. So no name may be in two."""
    sources: dict[str, str] = {}

    def add(module: str) -> None:
        text = read_file(f"{module}.py")
        for imported in OWN_IMPORT.findall(text):
            add(imported)
        sources.setdefault(module, OWN_IMPORT.sub("", text))

    add(main)
    return "\n".join(sources.values())
