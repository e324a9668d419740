"""Backups that earlier versions left beside `.env` are named while they contain a secret."""

import subprocess

from homelab.config import load
from homelab.model.settings import Via

SETTINGS = "NODE_1=pve\nSTORAGE_1=local\n"
TOKEN = "API_TOKEN=root@pam!homelab=0123-4567\n"


def test_printed_command_deletes_only_homelabs_copies_with_a_secret(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    path = tmp_path / "my [1].env"
    kept = {"": SETTINGS, ".mine": TOKEN, ".2026-01-01T10-00-00Z": "API_TOKEN=\n", ".2026-01-02T10-00-00Z": "\0\0"}
    for suffix, text in {**kept, ".2026-03-01T10-00-00Z": TOKEN, ".2026-03-01T10-00-00Z-1": TOKEN}.items():
        path.with_name(path.name + suffix).write_text(text)

    (notice,) = load(path, Via.SSH, {}).notices
    subprocess.run(["/bin/sh", "-c", notice.cure.splitlines()[-1]], check=True, timeout=60)

    assert {file.name.removeprefix(path.name) for file in tmp_path.iterdir()} == kept.keys()
    assert not load(path, Via.SSH, {}).notices
