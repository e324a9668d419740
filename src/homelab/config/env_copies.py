"""Locates the backups of `.env`. They have its secrets, so they stay out of its directory, which may be in Git."""

import glob
import re
from pathlib import Path

from homelab.config import env_file, files
from homelab.errors import Problem, or_none, run_hint
from homelab.runtime.home_dir import state_root

SUFFIX = re.compile(r"\.\d{4}-\d\d-\d\dT\d\d-\d\d-\d\dZ(-\d+)?")


def locate_directory(path: Path) -> Path:
    """Return the directory for the backups of this `.env`, which need not exist yet."""
    return state_root() / "env" / files.file_identity(path)


def list_old_copies(path: Path) -> list[Path]:
    """Return the backups that versions before 1.18 saved beside this `.env`."""
    candidates = path.parent.glob(f"{glob.escape(path.name)}.*")
    return sorted(copy for copy in candidates if SUFFIX.fullmatch(copy.name.removeprefix(path.name)))


def describe_old_copies(path: Path) -> list[Problem]:
    """Return a notice that names the old backups with a secret, if there are any."""
    copies = [files.format_for_shell(copy.absolute()) for copy in list_old_copies(path) if _has_secret(copy)]
    if not copies:
        return []
    cure = run_hint("To delete them, run:", f"rm {' '.join(copies)}")
    return [Problem(f"old backups beside {path} contain secrets, and could end up in Git", cure=cure)]


def _has_secret(copy: Path) -> bool:
    parsed = or_none(lambda: env_file.read(copy)) if files.is_file(copy) else None
    return parsed is not None and env_file.has_secret(parsed.lines)
