"""The systemd unit in which a host runs unpack_drive.sh, to unpack one drive of a backup."""

import re
from collections.abc import Sequence

from homelab.clients.proxmox.host_programs.source import read_file
from homelab.clients.proxmox.parsers import Row, get_text
from homelab.clients.ssh.shell import CommandResult

NAME = "homelab-unpack"
POOL_PREFIX = "homelab-scratch-"
"""With a host's name, the resource pool that exists while that host may have a scratch image."""
MAX_DURATION_S = 24 * 3600
NO_ROOM = 28
"""The exit code if the storage is running out of room."""
FULL_STORAGE = re.compile(r"failed \(-(28|122)\)|No space left on device|Disk quota exceeded")
"""Matches `vma: restore failed - blk_pwrite to drive-scsi0 failed (-28)`, when the script has noticed too late."""
PROGRESS = re.compile(rb"progress (\d+)%")
"""Both vma and pbs-restore print lines such as `progress 12% (read 4123262976 bytes, ...`."""
PBS_PORT = "8007"


def read_script() -> bytes:
    return read_file("unpack_drive.sh").encode()


def format_command(arguments: Sequence[str]) -> list[str]:
    """Return the command that runs the script from its input. The unit watches the room even if SSH is cut."""
    properties = (f"--property=RuntimeDirectory={NAME}", f"--property=RuntimeMaxSec={MAX_DURATION_S}")
    options = (f"--unit={NAME}", "--collect", "--quiet", "--wait", "--pipe", *properties)
    escaped = [word.replace("$", "$$") for word in arguments]  # systemd would expand a single $
    return ["systemd-run", *options, "bash", "-s", "--", *escaped]


def has_lacked_room(result: CommandResult) -> bool:
    return result.exit_code == NO_ROOM or FULL_STORAGE.search(result.stderr) is not None


def describe_backup_server(settings: Row) -> list[str]:
    """Return the repository, namespace and fingerprint of a Proxmox Backup Server, or nothing for another storage.

    Source: get_repository in PVE/PBSClient.pm.
    """
    if get_text(settings, "type") != "pbs":
        return []
    server = get_text(settings, "server")
    address = f"[{server}]" if ":" in server else server
    user = get_text(settings, "username", "root@pam")
    port = f":{settings['port']}" if str(settings.get("port", PBS_PORT)) != PBS_PORT else ""
    repository = f"{user}@{address}{port}:{get_text(settings, 'datastore')}"
    return [repository, get_text(settings, "namespace"), get_text(settings, "fingerprint")]
