"""The scripts that save k3s' files outside the data disk for a VM's next OS, and the commands that restore them."""

from typing import Literal

from homelab.guest.files import read_file
from homelab.guest.files.k3s_files import SELECTION

PROGRAM = "/var/lib/homelab/k3s_files.py"
SAVE_SCRIPT = "/var/lib/homelab/save-system-files.sh"
BEFORE_K3S = "/var/lib/homelab/before-k3s.sh"
PROTECT_DNS = "/var/lib/homelab/protect-dns.sh"
_SOURCES = {
    PROGRAM: "k3s_files.py",
    SAVE_SCRIPT: "save-system-files.sh",
    PROTECT_DNS: "protect-dns.sh",
    BEFORE_K3S: "before-k3s.sh",
    "/etc/systemd/system/k3s.service.d/homelab-data.conf": "homelab-data.conf",
    "/etc/systemd/system/k3s-agent.service.d/homelab-data.conf": "homelab-data.conf",
}
K3S_FILES = {path: read_file(name) for path, name in _SOURCES.items()}
"""The text of each file that an OS needs to run k3s from the data disk, by its path in the VM."""
SCRIPTS = {path: K3S_FILES[path] for path in (PROGRAM, SAVE_SCRIPT, PROTECT_DNS, BEFORE_K3S)}
"""The part of K3S_FILES that is safe to install or update at any time."""
_RUN = ("/usr/bin/python3", PROGRAM)


def save_command(root: str) -> list[str]:
    """Return the command that saves the files of the OS which is mounted at `root`. It needs SCRIPTS."""
    return [*_RUN, "save", root]


def find_binary_command(root: str) -> list[str]:
    """Return the command that prints the path of the k3s binary of the OS mounted at `root`. It needs SCRIPTS."""
    return [*_RUN, "binary", root]


def restore_commands(part: Literal["all", "credentials", "host-keys"]) -> list[list[str]]:
    """Return the commands that restore a part of the saved files. The credentials are fstab's. They need SCRIPTS."""
    return [[*_RUN, "select", part], ["tar", "-xPf", SELECTION], ["rm", "-f", SELECTION]]
