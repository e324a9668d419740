"""Recognizes a machine that is often off or asleep, and therefore misses scheduled runs."""

import os
from contextlib import suppress
from pathlib import Path

from homelab.errors import run_hint
from homelab.runtime.invocation import command, is_on_macos

POWER_SUPPLIES = Path("/sys/class/power_supply")


def suggest_another_machine() -> str:
    """Return advice for WSL, a Mac or a laptop, and an empty string for any other machine."""
    if is_on_macos():
        limit = "A Mac runs nothing while it sleeps."
    elif "WSL_DISTRO_NAME" in os.environ or "microsoft" in os.uname().release.lower():
        limit = "WSL stops seconds after its last terminal closes, and the schedule stops with it."
    elif any(map(_is_system_battery, POWER_SUPPLIES.glob("*"))):
        limit = "A laptop runs nothing while it sleeps."
    else:
        return ""
    return run_hint(f"{limit} To use a Proxmox host instead, run:", command("schedule --on HOST"))


def _is_system_battery(supply: Path) -> bool:
    """Return True for a battery of the machine itself. That of a wireless mouse has the scope `Device`."""
    with suppress(OSError):
        scope = supply / "scope"
        is_of_device = scope.exists() and scope.read_bytes().strip() == b"Device"
        return (supply / "type").read_bytes().strip() == b"Battery" and not is_of_device
    return False
