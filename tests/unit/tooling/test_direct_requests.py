"""The direct route to the emulator is taken only with the library versions that it was written for."""

import tomllib
from pathlib import Path
from unittest.mock import Mock

from support import direct

LOCK_FILE = Path(__file__).parents[3] / "poetry.lock"


def test_locked_versions_have_been_reviewed():
    locked = {package["name"]: package["version"] for package in tomllib.loads(LOCK_FILE.read_text())["package"]}

    assert {name: locked[name] for name in direct.REVIEWED_VERSIONS} == direct.REVIEWED_VERSIONS


def test_another_version_leaves_the_sockets_in_use(monkeypatch):
    monkeypatch.setitem(direct.REVIEWED_VERSIONS, "paramiko", "0.1")
    monkeypatch.setattr(direct, "has_reviewed_libraries", direct.has_reviewed_libraries.__wrapped__)
    patch = Mock()

    direct.send_requests_directly(patch)

    patch.setattr.assert_not_called()
