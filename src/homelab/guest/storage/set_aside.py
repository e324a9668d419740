"""Finds the directories that `restore-volume` has left beside the volumes in a VM."""

import posixpath

from homelab.clients.ssh import checked
from homelab.clients.ssh.files import SudoRunner
from homelab.clients.ssh.shell import Shell

STAGING_NAME = "homelab-restore.new"
"""Not PATH.new, which may be the owner's. One name for all volumes lets any restore clean up after a killed one."""
ASIDE_MARK = ".before-"


def list_set_aside(shell: Shell, parent: str) -> list[str]:
    """Return what restores have left in this directory of a VM. Raises Failed."""
    find = ["find", parent, "-mindepth", "1", "-maxdepth", "1", "-print0"]
    paths = checked.query(SudoRunner(shell), find, accept=checked.missing_paths).stdout.split("\0")
    return sorted(path for path in paths if ASIDE_MARK in posixpath.basename(path) or path.endswith(STAGING_NAME))
