"""The host keys of VMs are stored by UUID, not by address or name."""

from __future__ import annotations

from pathlib import Path

import pytest

from homelab.errors import HomelabError
from homelab.state import trust_store
from homelab.state.trust_store import GuestKeyStore


def test_latest_key_of_each_machine_is_known_to_the_next_run(tmp_path: Path) -> None:
    GuestKeyStore(tmp_path).keep("u-1", "ssh-ed25519 AAAA")
    GuestKeyStore(tmp_path).keep("u-2", "ssh-ed25519 BBBB")
    GuestKeyStore(tmp_path).keep("u-1", "ssh-ed25519 CCCC")

    keys = GuestKeyStore(tmp_path)
    assert [keys.load(uuid) for uuid in ("u-1", "u-2", "u-3", "")] == ["ssh-ed25519 CCCC", "ssh-ed25519 BBBB", "", ""]


def test_key_that_is_known_already_and_that_of_a_machine_without_uuid_are_not_written(tmp_path: Path) -> None:
    keys = GuestKeyStore(tmp_path)
    keys.keep("u-1", "ssh-ed25519 AAAA")
    before = (tmp_path / trust_store.GUESTS_FILE).stat().st_ino

    keys.keep("u-1", "ssh-ed25519 AAAA")
    keys.keep("", "ssh-ed25519 AAAA")

    assert (tmp_path / trust_store.GUESTS_FILE).stat().st_ino == before


def test_oldest_keys_are_dropped(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(trust_store, "MAX_KEYS", 2)
    keys = GuestKeyStore(tmp_path)
    for uuid in ("u-1", "u-2", "u-3"):
        keys.keep(uuid, "key")
    assert [keys.load(uuid) for uuid in ("u-1", "u-2", "u-3")] == ["", "key", "key"]


@pytest.mark.parametrize("content", ["", "[1]", '{"u-1": '])
def test_invalid_state_file_counts_as_empty_and_is_rewritten(tmp_path: Path, content: str) -> None:
    (tmp_path / trust_store.GUESTS_FILE).write_text(content)
    keys = GuestKeyStore(tmp_path)
    assert keys.load("u-1") == ""
    keys.keep("u-1", "key")
    assert keys.load("u-1") == "key"


def test_unwritable_state_file_is_reported(tmp_path: Path) -> None:
    (tmp_path / "folder").symlink_to(tmp_path / "nowhere")
    with pytest.raises(HomelabError, match="the state directory cannot be used"):
        GuestKeyStore(tmp_path / "folder").keep("u-1", "key")
