"""Files are private to their owner from the moment that they are created."""

from __future__ import annotations

import errno
import os
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import Mock

import pytest

from homelab.runtime import private_files


@pytest.fixture(autouse=True)
def open_umask() -> Iterator[None]:
    """Set the most permissive umask."""
    before = os.umask(0)
    yield
    os.umask(before)


def mode(path: Path) -> int:
    return path.stat().st_mode & 0o777


def test_new_directories_are_private_and_existing_ones_are_unchanged(tmp_path: Path) -> None:
    tmp_path.chmod(0o755)

    private_files.create_directory(tmp_path / "state" / "homelab" / "abc")
    private_files.create_directory(tmp_path / "state" / "homelab" / "abc")

    made = [tmp_path / name for name in ("state", "state/homelab", "state/homelab/abc")]
    assert [mode(folder) for folder in made] == [0o700] * 3
    assert mode(tmp_path) == 0o755


def test_private_file_replaces_the_target_even_if_a_readable_partial_file_was_left(tmp_path: Path) -> None:
    (tmp_path / "k3s.json").write_text("old")
    (tmp_path / ".k3s.json.new").write_text("half of a longer te")

    private_files.write_atomically(tmp_path / "k3s.json", "new")

    assert (tmp_path / "k3s.json").read_text() == "new"
    assert mode(tmp_path / "k3s.json") == 0o600
    assert not (tmp_path / ".k3s.json.new").exists()


@pytest.mark.parametrize("error", [OSError(errno.ENOSPC, "No space left on device"), KeyboardInterrupt()])
def test_new_file_that_cannot_be_completed_is_removed(tmp_path, monkeypatch, error):
    monkeypatch.setattr(os, "fsync", Mock(side_effect=error))

    with pytest.raises(type(error)):
        private_files.write_new(tmp_path / "new" / ".env", "API_TOKEN=canary\n")

    assert not list((tmp_path / "new").iterdir())


@pytest.mark.parametrize("may_give_away", [True, False])
def test_replaced_content_keeps_the_owner_and_the_mode(tmp_path, monkeypatch, may_give_away):
    path = tmp_path / "config"
    path.write_text("old and longer")
    path.chmod(0o640)
    owner = (1234, 5678) if os.geteuid() == 0 else (path.stat().st_uid, path.stat().st_gid)
    os.chown(path, *owner)
    if not may_give_away:
        monkeypatch.setattr(os, "fchown", Mock(side_effect=PermissionError))

    private_files.replace_content(path, "new\r\n")

    assert (path.read_bytes(), mode(path), (path.stat().st_uid, path.stat().st_gid)) == (b"new\r\n", 0o640, owner)
    assert list(tmp_path.iterdir()) == [path]
