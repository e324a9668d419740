"""The entry point on the schedule's machine."""

import io
import sys

from homelab.cli import process
from homelab.cli.commands.schedule import agent


def test_directory_that_cannot_be_written_is_explained(tmp_path, monkeypatch, capsys):
    codes = []
    monkeypatch.setenv("HOMELAB_SCHEDULE_DIR", str(tmp_path / "missing"))
    monkeypatch.setattr(sys, "argv", ["homelab", "--agent", "token"])
    monkeypatch.setattr(sys, "stdin", io.StringIO('"top-secret"'))
    monkeypatch.setattr(process, "set_up", lambda: None)
    monkeypatch.setattr(process, "exit_now", codes.append)

    agent.start()

    said = capsys.readouterr().err
    assert (codes, "Check its free space" in said, "top-secret" in said) == ([1], True, False)
