"""Hints spell the command the way the user has started homelab."""

import shutil
import sys

import pytest

from homelab.runtime import invocation
from homelab.runtime.invocation import PACKAGE

POETRY_RUN = {"VIRTUAL_ENV": "/env"}
ACTIVATED = {"VIRTUAL_ENV": "/env", "VIRTUAL_ENV_PROMPT": "env"}


@pytest.mark.parametrize(
    ("python", "script", "environment", "command"),
    [
        ("python3", PACKAGE / "__main__.py", {}, "python3 -m homelab"),
        ("/my env/python", PACKAGE / "main.py", {}, "'/my env/python' -m homelab.main"),
        ("python", "scripts/delete_vm.py", {}, "python -m homelab.main"),
        ("/env/bin/python", PACKAGE / "main.py", POETRY_RUN, "poetry run python -m homelab.main"),
        ("/env/bin/python", PACKAGE / "main.py", ACTIVATED, "/env/bin/python -m homelab.main"),
        ("/env/bin/python", "/env/bin/homelab", POETRY_RUN, "poetry run homelab"),
    ],
)
def test_suggested_command_works_in_the_users_shell(monkeypatch, python, script, environment, command):
    for name in (invocation.TYPED_AS, *ACTIVATED):
        monkeypatch.delenv(name, raising=False)
    for name, value in environment.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr(invocation, "IS_CHECKOUT", True)
    monkeypatch.setattr(shutil, "which", lambda name: f"/usr/bin/{name}")
    monkeypatch.setattr(sys, "argv", [str(script)])
    monkeypatch.setattr(sys, "orig_argv", [python])

    assert invocation.program_command() == command
