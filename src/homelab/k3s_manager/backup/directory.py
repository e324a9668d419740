"""The folder for backups: which one it is, whether it is there, and whether it would be lost with Proxmox."""

from __future__ import annotations

import os
import re
from contextlib import suppress
from pathlib import Path

from homelab.config.files import as_typed, home
from homelab.errors import HomelabError
from homelab.model.settings import Config
from homelab.runtime import private_files
from homelab.runtime.clock import start_thread

ANSWER_TIMEOUT_S = 60
"""Enough for the disks of a NAS to spin up."""
FSTAB = Path("/etc/fstab")
MOUNTS = Path("/proc/mounts")
OF_A_NODE = Path("/etc/pve/local")
"""On a Proxmox node, a link to the folder with its name."""
ON_ANOTHER_MACHINE = re.compile(r"nfs4?|cifs|smb3|autofs|fuse\.(rclone|sshfs|s3fs)")


def of(config: Config) -> Path:
    """BACKUP_DIR, else $XDG_DATA_HOME/homelab/backups: not the state folder, which `destroy` deletes."""
    given = Path(os.environ.get("XDG_DATA_HOME", ""))
    return config.backup.folder or (given if given.is_absolute() else home() / ".local/share") / "homelab/backups"


def listed(folder: Path) -> list[Path]:
    """What is in the folder; nothing if it does not exist. Raises HomelabError.

    NFS waits for ever for a server that is off, and a run that waited with it would keep all later ones out.
    """
    found: list[Path] = []
    errors: list[OSError] = []

    def look() -> None:
        try:
            found.extend(folder.iterdir())
        except FileNotFoundError:
            pass
        except OSError as error:
            errors.append(error)

    if not start_thread(look, "backups").wait(ANSWER_TIMEOUT_S):
        why = f"no answer within {ANSWER_TIMEOUT_S} s"
        cure = "start the machine that has this share"
        raise HomelabError(f"the folder for backups, {folder}, cannot be used", why, cure)
    if errors:
        raise unusable(folder, errors[0])
    return found


def prepare(config: Config, *, is_dry_run: bool) -> None:
    """Create the default folder. Raises HomelabError if BACKUP_DIR is not there.

    That one is never created: below the mount point of a share that is away, it would fill the local disk.
    """
    folder = of(config)
    listed(folder)  # before anything that could wait for ever
    try:
        if config.backup.folder is None:
            if not is_dry_run:
                private_files.make_folder(folder)
        elif away := [place for place in _mounts_above(folder, FSTAB) if not os.path.ismount(place)]:
            why = f"{away[0]} is not mounted"
            raise HomelabError(f"BACKUP_DIR {folder} is not there", why, f"sudo mount {as_typed(away[0])}")
        elif not folder.is_dir():
            cure = f"mount the share or disk that has it; the first time: mkdir -p {as_typed(folder)}"
            raise HomelabError(f"BACKUP_DIR {folder} is not there", "no such folder", cure)
    except OSError as error:
        raise unusable(folder, error) from error


def unusable(folder: Path, error: OSError) -> HomelabError:
    cure = "make room there, or make it yours; or set BACKUP_DIR to another folder"
    return HomelabError(f"the folder for backups, {folder}, cannot be used", error.strerror or str(error), cure)


def is_local(folder: Path) -> bool:
    """Is it on a disk of this machine, and not on a share?"""
    mounts = _mounts_above(folder, MOUNTS)
    return not (mounts and ON_ANOTHER_MACHINE.fullmatch(mounts[max(mounts)]))


def own_node() -> str:
    """The name of this machine if it is a Proxmox node; else empty."""
    with suppress(OSError):
        return OF_A_NODE.readlink().name
    return ""


def _mounts_above(folder: Path, table: Path) -> dict[Path, str]:
    """The mount points of a table like /etc/fstab on the way to the folder, each with its type of file system."""
    try:
        lines = table.read_text(errors="replace").splitlines()
    except OSError:  # macOS has neither
        return {}
    rows = (line.split() for line in lines if not line.lstrip().startswith("#"))
    places = {Path(row[1].replace(r"\040", " ")): row[2] for row in rows if row[2:]}
    real = Path(os.path.realpath(folder))
    return {place: kind for place, kind in places.items() if real.is_relative_to(place)}
