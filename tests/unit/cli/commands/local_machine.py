"""The machine on which a test runs a command without the emulator."""

import os

import pytest

ENV = "API_TOKEN=root@pam!homelab=0123-4567\nNODE_1=pve1\nSTORAGE_1=local-lvm\n"


@pytest.fixture
def env_file(tmp_path, monkeypatch):
    """A `.env` with one host, in an otherwise empty home and environment."""
    for name in list(os.environ):
        monkeypatch.delenv(name)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("HOMELAB_TYPED_AS", "homelab")
    path = tmp_path / ".env"
    path.write_text(ENV)
    return path
