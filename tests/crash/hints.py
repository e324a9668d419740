"""Finds the commands that homelab suggests, for the tests in which an owner does only what they are told."""

from __future__ import annotations

import re

HEALTHY = re.compile(r"^Cluster +healthy", re.MULTILINE)
OFFERS = re.compile(
    r"^(?:Updates|Cluster state|App data|Old disks|Self-repair| +to survive that,) .*(?:\n  .*)*", re.MULTILINE
)
"""The rows of `status` whose commands are no repair."""
_HINT = re.compile(
    r"(?:homelab(?:\.main)? --env \S+|(?<=:\n) +homelab(?! --env)(?=\s|$))(?P<homelab>[^`#\n]*)"
    r"|(?:  |: |`)(?P<other>(?:qm (?!terminal)|pvesh delete|kubectl delete|kubectl uncordon)[^`#\n]+)"
    r"|(?:  |: )(?P<ssh>ssh [^'\n]+'sudo systemctl (?:start|restart) [^'\n]+')"
)


def find_hints(text: str) -> list[str]:
    """Return the suggested commands that can change something, in order. Those of homelab lose their `--env`."""
    return [(hint["other"] or hint["ssh"] or f"homelab{hint['homelab']}").strip() for hint in _HINT.finditer(text)]
