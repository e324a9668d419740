"""Helpers for scenarios that also run on real Linux guests."""

from __future__ import annotations

import json
import re
import shlex

from pvelab.lab import Lab
from support.scenarios.harness import Homelab
from support.scenarios.world import (
    NAME,
    ready_members,
)

BOOT_ID = "/proc/sys/kernel/random/boot_id"


def succeeds(homelab: Homelab, *arguments: str, **settings: str | None) -> str:
    run = homelab(*arguments, **settings)
    assert run.exit_code == 0, run.text
    return run.text


def paste_ssh_lines(lab: Lab, machine: str, output: str) -> int:
    """Run the remote part of each printed ssh command on that machine, and return their number."""
    lines = dict.fromkeys(re.findall(r"^ +(ssh .+)$", output, re.MULTILINE))
    for line in lines:
        lab.shell(machine, shlex.split(line)[-1])
    return len(lines)


def boot_of_member(lab: Lab) -> str:
    """Return the node's boot ID, or an empty string while it is not Ready."""
    found = lab.shell("k3s-server", f"k3s kubectl get node {NAME} -o json")
    return json.loads(found)["status"]["nodeInfo"]["bootID"] if NAME in ready_members(lab) else ""
