"""Lets a restore use the backup's copy of a setup script that this machine does not have."""

import shlex
from dataclasses import replace
from pathlib import Path

from homelab.config import files
from homelab.errors import Problem, run_hint
from homelab.k3s_manager.backup import encryption
from homelab.k3s_manager.backup.archive import SETUP_SCRIPTS
from homelab.k3s_manager.backup.manifest import Backup
from homelab.model.settings import Config, ScriptSource


def with_backup_copies(settings: Config, backup: Backup, backup_file: Path) -> tuple[Config, list[Problem]]:
    """Return the settings with the backup's copy for each missing script, and a warning about each of them.

    Scripts are matched by the path in `.env`. Nothing is written, because that path may come from the backup too.
    """
    saved_keys_by_path = {backup.env.get(key, "").strip(): key for key in backup.setup_scripts}
    warnings: dict[Path, Problem] = {}

    def with_copy(source: ScriptSource) -> ScriptSource:
        saved_key = saved_keys_by_path.get(settings.texts.get(source.key, "").strip())
        if saved_key is None or files.is_file(source.path):
            return source
        warnings[source.path] = _warning(source, backup_file, f"{SETUP_SCRIPTS}/{saved_key}")
        return replace(source, backup_copy=backup.setup_scripts[saved_key])

    nodes = tuple(node._replace(setup_scripts=tuple(map(with_copy, node.setup_scripts))) for node in settings.nodes)
    return replace(settings, nodes=nodes), list(warnings.values())


def _warning(source: ScriptSource, backup_file: Path, member: str) -> Problem:
    """Return the warning that a script is missing, with the command that extracts `member` from the backup."""
    path = files.format_for_shell(source.path)
    archive_file = files.format_for_shell(backup_file.absolute())
    is_encrypted = encryption.is_encrypted(Path(backup_file))
    unpack = f"age -d -i KEY_FILE {archive_file} | tar -xzOf -" if is_encrypted else f"tar -xOf {archive_file}"
    extract = f"{unpack} {shlex.quote(member)} > {path}"
    if backup_file.is_dir():
        extract = f"cp {files.format_for_shell(backup_file.absolute() / member)} {path}"

    what = f"The setup script {path} ({source.key}) is not on this machine, so the copy in the backup is used."
    cure = run_hint(
        "Later rebuilds need the file. To extract it, run:",
        f"mkdir -p {files.format_for_shell(source.path.parent)} && {extract}",
    )
    return Problem(what, cure=cure)
