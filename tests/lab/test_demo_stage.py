"""How the demo runs a command."""

import pytest

from pvelab.demo import stage


@pytest.fixture
def tool(tmp_path, monkeypatch):
    """Writes a program that is found as homelab.main."""

    def write(text):
        (tmp_path / "homelab").mkdir()
        (tmp_path / "homelab" / "__init__.py").touch()
        (tmp_path / "homelab" / "main.py").write_text(text)
        monkeypatch.syspath_prepend(tmp_path)

    return write


def test_command_does_not_inherit_the_settings_of_the_caller(tool, monkeypatch, capfd, tmp_path):
    tool(
        "import os, sys; print(os.environ['HOME'], os.getenv('API_TOKEN'), flush=True)\n"
        "sys.stderr.write('trouble\\n'); sys.exit(3)"
    )
    monkeypatch.setenv("API_TOKEN", "the caller's")

    ended = stage.run_homelab([], {"HOME": "/lab"}, tmp_path)

    assert (ended.exit_code, ended.output) == (3, "/lab None\ntrouble\n")
    assert capfd.readouterr() == ("/lab None\ntrouble\n", "")


def test_command_that_does_not_end_fails_the_scenario(tool, monkeypatch, tmp_path):
    tool("import time; time.sleep(60)")
    monkeypatch.setattr(stage, "COMMAND_TIMEOUT_S", 0.1)

    with pytest.raises(stage.CheckFailed, match=r"did not finish within 0\.1 s"):
        stage.run_homelab([], {}, tmp_path)
