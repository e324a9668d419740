"""The commands of the manual that create a least-privilege API token."""

from __future__ import annotations

import json
import re
import shlex
from collections.abc import Sequence
from pathlib import Path

from pvelab.lab import Lab

PAGE = Path(__file__).parents[2] / "src/homelab/help/security.md"
RECIPE = "Create a least-privilege API token"
"""The section of the manual."""
FOR_NIGHTLY_BACKUPS = "VM.Backup"
"""The recipe grants it, although a run that only manages VMs does not need it."""


def recipe(release: str) -> list[str]:
    """The commands of the manual for a release."""
    section = PAGE.read_text().partition(f"## {RECIPE}\n")[2].partition("\n##")[0]
    (block,) = re.findall(r"```bash\n(.*?)```", section, re.DOTALL)
    (before_9, since_9) = re.findall(r"On Proxmox VE 8, `(.+?)` takes the place of `(.+?)`", section)[0]
    return (block if release.startswith("9") else block.replace(since_9, before_9)).splitlines()


def create_token(lab: Lab) -> str:
    """Create a token with the manual's commands, and return the value for API_TOKEN."""
    *lines, last = recipe(lab.spec.pve_version)
    for line in lines:
        lab.shell("pve1", line)
    made = json.loads(lab.shell("pve1", f"{last} --output-format json"))
    return f"{made['full-tokenid']}={made['value']}"


def roles_in(lines: Sequence[str]) -> dict[str, list[str]]:
    """The privileges of each role that the commands make."""
    words = [shlex.split(line) for line in lines]
    return {one[3]: one[5].split() for one in words if one[1:3] == ["role", "add"]}
