"""Remembers the addresses that K3S_VIP has had on this machine, which tells a removed key from a forgotten one."""

from pathlib import Path

from homelab.state.files import read_text_or_empty, replace_file

FILE = "virtual-ips"


def read_stated(state_dir: Path) -> list[str]:
    """Return the addresses. If the file cannot be read there are none, so that a removal asks first."""
    return read_text_or_empty(state_dir / FILE).split()


def record_stated(state_dir: Path, address: str) -> None:
    """Add the address unless it is known. Raises Failed."""
    stated = read_stated(state_dir)
    if address not in stated:
        replace_file(state_dir / FILE, "\n".join((*stated, address)))
