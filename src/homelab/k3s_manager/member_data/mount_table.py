"""Reads what is mounted in a VM, and writes its /etc/fstab."""

from __future__ import annotations

import hashlib

from homelab.k3s_manager.member_data.fstab import FSTAB, lines_in
from homelab.remote.files import Sudo, Target, put_file
from homelab.remote.ssh import Shell


def mounted_devices(shell: Shell) -> dict[str, str]:
    """What is mounted in the VM, by place."""
    return {line.place: line.source for line in lines_in(shell.run(["cat", "/proc/mounts"]).stdout)}


def write_fstab(shell: Shell, text: str) -> None:
    """Raises HomelabError."""
    content = text.encode()
    put_file(Sudo(shell), Target(FSTAB, hashlib.sha256(content).hexdigest(), "0644", 60), content)
