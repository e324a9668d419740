"""What homelab has left on this machine: its schedule, its folders, and what `.env` says of them."""

from __future__ import annotations

import re
import shlex
import shutil
from collections.abc import Collection, Iterator
from contextlib import suppress
from pathlib import Path

from homelab.cli.commands import kubeconfig
from homelab.cli.commands.create_cluster import KEY
from homelab.cli.commands.schedule import command as schedule_command
from homelab.clients.kubeconfig import CONTEXT
from homelab.config import files
from homelab.config.writer import set_key
from homelab.context.lifecycle import state_root
from homelab.errors import HomelabError
from homelab.k3s_manager.backup import directory, retention
from homelab.model.settings import Config
from homelab.report import Report
from homelab.runtime.invocation import command
from homelab.state import destroyed

NOT_OF_A_CLUSTER = frozenset({"trust", "messages"})
"""What else is beside the state folders of the Proxmox clusters."""


def end_schedule(env_file: Path | None, report: Report) -> None:
    """End the scheduled runs with this `.env`. Raises HomelabError if only the user or root can."""
    if schedule_command.is_scheduled(env_file) and schedule_command.remove(env_file, report):
        raise HomelabError("nothing is deleted", "scheduled runs would go on", "end them first, as said above")


def has_snapshots(folder: Path) -> bool:
    """Has `upgrade` saved etcd in this state folder?"""
    return (folder / "snapshots").exists()


def kept_backups(config: Config) -> Iterator[str]:
    """Where backups are, of whichever cluster: `destroy` deletes none."""
    place = directory.of(config)
    with suppress(HomelabError):
        if any(retention.NAME.fullmatch(path.name) for path in directory.listed(place)):
            yield f"STAYS: the backups in {place}"


def remove_folder(folder: Path, but_for: Collection[str] = ()) -> None:
    """Delete the folder, or all in it but for the files with these names. Raises HomelabError."""
    try:
        for path in [one for one in folder.iterdir() if one.name not in but_for] if but_for else [folder]:
            if path.is_dir():
                shutil.rmtree(path)
            else:
                path.unlink(missing_ok=True)
    except OSError as error:
        why = f"{error.filename or folder}: {error.strerror}"
        raise HomelabError(f"{folder} is not deleted", why, f"rm -r {shlex.quote(str(folder))}") from error


def without_servers(env_file: Path, now: str) -> Path:
    """Empty K3S_EXISTING_NODE_IP in `.env`; returns the copy of the old file. Raises HomelabError."""
    try:
        return set_key(env_file, KEY, "", now.replace(":", "-"))
    except (OSError, UnicodeDecodeError) as error:
        cure = f"set {KEY}= there by hand: the servers that it names are deleted"
        raise HomelabError(f"{env_file} cannot be changed", str(error), cure) from error


COPY = re.compile(r"\.\d{4}-\d\d-\d\dT\d\d-\d\d-\d\dZ")


def copies(env_file: Path) -> list[Path]:
    """The copies of `.env` that were kept beside it when a command changed it: they hold the same secrets."""
    found = (path for path in env_file.parent.iterdir() if path.name.startswith(env_file.name))
    return sorted(path for path in found if COPY.fullmatch(path.name.removeprefix(env_file.name)))


def kept(config: Config, *, is_cluster_gone: bool) -> Iterator[str]:
    """The user's own files, with the commands that delete them."""
    if config.file:
        own = " ".join(map(files.as_typed, [config.file, *copies(config.file)]))
        yield f"Your settings are kept; to delete them, and have {command('init')} write new ones: rm {own}"
    path = files.file_path(kubeconfig.FILE)
    if is_cluster_gone and files.is_file(path):
        only = f"; to delete it: rm {files.as_typed(path)}" if _has_only_our_context(path) else ""
        yield f"Your kubeconfig {files.as_typed(path)} is kept{only}"
    root = state_root()
    if all(one.name in NOT_OF_A_CLUSTER or _has_only_the_note(one) for one in root.iterdir()):
        what = "Host keys and certificates that you trust are kept, and the note that runs are to make nothing"
        yield f"{what}; to delete them: rm -r {files.as_typed(root)}"


def _has_only_the_note(folder: Path) -> bool:
    return destroyed.is_noted(folder) and {one.name for one in folder.iterdir()} <= destroyed.KEPT


def _has_only_our_context(path: Path) -> bool:
    import yaml  # noqa: PLC0415 - slow to load

    try:
        return [one["name"] for one in yaml.safe_load(path.read_text(encoding="utf-8"))["contexts"]] == [CONTEXT]
    except (OSError, ValueError, yaml.YAMLError, KeyError, TypeError):
        return False
