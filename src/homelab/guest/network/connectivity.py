"""Tests whether a VM reaches its gateway and resolves names. A k3s node can be Ready without either."""

import re
from collections.abc import Callable, Mapping, Sequence
from functools import partial

from homelab.clients.ssh import checked
from homelab.clients.ssh.shell import Shell
from homelab.errors import NodeFailed, TimedOut
from homelab.runtime.clock import Clock, happens_within

TEST_NAME = "registry-1.docker.io"
"""Where k3s pulls its images from. The name is only looked up."""
DISCARD_PORT = 9
SETTLE_TIMEOUT_S = 30


def _reaches_gateway(family: str, shell: Shell) -> bool:
    """Send a packet to the gateway, and return whether its MAC address was found. A router may well ignore pings."""
    # ip exits with 2 if this family has no routing table.
    routes = checked.query(shell, ["ip", family, "route", "show", "default"], accept=checked.exit_codes(2))
    route = re.search(r"\bvia (\S+) dev (\S+)", routes.stdout)
    if route is None:
        return False
    gateway, device = route.groups()
    host = f"[{gateway}%25{device}]" if ":" in gateway else gateway
    shell.run(["curl", "-s", "--noproxy", "*", "--max-time", "1", f"http://{host}:{DISCARD_PORT}"])
    return "lladdr" in checked.query(shell, ["ip", "neighbour", "show", "to", gateway]).stdout


def _resolves_name(shell: Shell) -> bool:
    try:
        lookup = checked.query(shell, ["getent", "hosts", TEST_NAME], accept=checked.exit_codes(2), timeout_s=60)
    except TimedOut:
        return False
    return lookup.exit_code == 0


ABILITIES: Mapping[str, Callable[[Shell], bool]] = {
    "reach its gateway": partial(_reaches_gateway, "-4"),
    "reach its IPv6 gateway": partial(_reaches_gateway, "-6"),
    f"resolve the name {TEST_NAME}": _resolves_name,
}


def list_abilities(shell: Shell) -> list[str]:
    """Return what the VM can do now."""
    return [ability for ability, test in ABILITIES.items() if test(shell)]


def require_abilities(shell: Shell, abilities: Sequence[str], clock: Clock) -> None:
    """Raise NodeFailed unless the VM soon can do all of these again."""
    for ability in abilities:
        if not happens_within(SETTLE_TIMEOUT_S, partial(ABILITIES[ability], shell), clock):
            raise NodeFailed(f"it can no longer {ability}")
