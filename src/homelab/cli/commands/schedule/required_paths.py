"""The files and directories that a scheduled run uses."""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path

from homelab.config.files import INPUT_FILE_KEYS, file_path, locate
from homelab.config.parsers import BadValue
from homelab.k3s_manager.backup import directory
from homelab.model.settings import Config
from homelab.runtime.home_dir import state_root
from homelab.runtime.invocation import PACKAGE


def list_required_paths(settings: Config, program: Path, keys: Sequence[Path]) -> Iterator[tuple[str, Path]]:
    """Yield each path with a description, which is its key in `.env` if it has one."""
    assert settings.file is not None
    yield "the homelab program", program
    yield "the homelab package", PACKAGE
    yield "the settings", settings.file
    yield "the state directory", state_root()
    yield from (("an SSH key", key) for key in keys if key != settings.ssh.key_path)
    yield from list_configured_paths(settings)


def list_configured_paths(settings: Config) -> Iterator[tuple[str, Path]]:
    """Yield each path that a key of `.env` sets, with that key."""
    assert settings.file is not None
    for key in INPUT_FILE_KEYS:
        with suppress(KeyError, BadValue):  # --via ssh ignores an invalid API_TOKEN_FILE
            yield key, file_path(locate(settings.texts[key], settings.file.absolute().parent).strip())
    yield from (("KUBECONFIG", path) for path in settings.k3s.kubeconfigs)
    yield from ((script.key, script.path) for node in settings.nodes for script in node.setup_scripts)
    if settings.k3s.registries_file:
        yield "K3S_REGISTRIES_FILE", settings.k3s.registries_file
    if settings.backup.is_scheduled:
        yield "BACKUP_DIR", directory.locate(settings)
