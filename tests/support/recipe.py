"""The commands of the manual that create a least-privilege API token."""

from __future__ import annotations

import re
import shlex
from collections.abc import Sequence
from pathlib import Path

PAGE = Path(__file__).parents[2] / "src/homelab/help/security.md"
RECIPE = "Create a least-privilege API token"
"""The section of the manual."""


def recipe(release: str) -> list[str]:
    """The commands of the manual for a release, for a cluster that has disks on local-lvm and vmdata, too."""
    section = PAGE.read_text().partition(f"## {RECIPE}\n")[2].partition("\n##")[0]
    (block,) = re.findall(r"```bash\n(.*?)```", section, re.DOTALL)
    (before_9, since_9) = re.findall(r"On Proxmox VE 8, `(.+?)` takes the place of `(.+?)`", section)[0]
    lines = (block if release.startswith("9") else block.replace(since_9, before_9)).splitlines()
    of_zfs = [line for line in lines if "/storage/local-zfs" in line]
    more = [line.replace("local-zfs", name) for name in ("local-lvm", "vmdata") for line in of_zfs]
    return [*lines[:-1], *more, lines[-1]]


def roles_in(lines: Sequence[str]) -> dict[str, list[str]]:
    """The privileges of each role that the commands make."""
    words = [shlex.split(line) for line in lines]
    return {one[3]: one[5].split() for one in words if one[1:3] == ["role", "add"]}
