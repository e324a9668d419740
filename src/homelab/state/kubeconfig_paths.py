"""Remembers the files that `kubeconfig --output` has written, so that they are renewed with the usual ones."""

from contextlib import suppress
from pathlib import Path

from homelab.errors import Failed
from homelab.runtime.home_dir import state_root
from homelab.state.files import read_entries, write_json

FILE = "kubeconfigs.json"
MAX_PATHS = 50


def load() -> list[Path]:
    """Return the files of all clusters, newest first. A damaged record counts as empty."""
    names = read_entries(state_root() / FILE).get("paths")
    return [Path(str(name)) for name in names] if isinstance(names, list) else []


def add(path: Path) -> None:
    """Remember the file, unless the state directory is read-only."""
    names = list(dict.fromkeys(map(str, (path.absolute(), *load()))))
    with suppress(Failed):
        write_json(state_root() / FILE, {"paths": names[:MAX_PATHS]})
