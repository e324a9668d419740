"""What is sent to the schedule's machine, and what it may download."""

import io
import subprocess
import sys
import zipfile

import pytest

from homelab.errors import Failed
from homelab.operations.remote_schedule import launcher, program
from support.installed import installed

LOCK = """
package = [
  {name = "top", version = "1", groups = ["main"], dependencies = {In_Between = "*", extra = "*"}, files = [
    {file = "top-1-a.whl", hash = "sha256:a"}, {file = "top-1.tar.gz", hash = "sha256:source"}]},
  {name = "in-between", version = "2", groups = ["main"], markers = "os_name == 'posix'", dependencies = {low = "*"}, \
files = [{file = "b.whl", hash = "sha256:b"}]},
  {name = "low", version = "3", groups = ["main", "dev"], markers = {dev = "x"}, dependencies = {top = "*"}, \
files = [{file = "c.whl", hash = "sha256:c"}, {file = "d.whl", hash = "sha256:d"}]},
  {name = "extra", version = "4", groups = ["dev"], files = []},
  {name = "aiohttp", version = "5", groups = ["main"], files = []},
]
"""


def test_indirect_dependencies_are_pinned_to_their_wheels():
    assert program.pin(["Top (>=1,<2)", "aiohttp>=3"], LOCK).splitlines() == [
        "top==1 --hash=sha256:a",
        "in-between==2 ; os_name == 'posix' --hash=sha256:b",
        "low==3 --hash=sha256:c --hash=sha256:d",
    ]


@pytest.mark.slow
def test_installed_package_sends_the_same_pins_as_the_checkout(tmp_path):
    code = f"import sys, {program.__name__} as p; assert not p.IS_CHECKOUT; sys.stdout.buffer.write(p.pack())"
    from_wheel = subprocess.check_output([sys.executable, "-c", code], env=installed(tmp_path), cwd=tmp_path)

    archive = zipfile.ZipFile(io.BytesIO(from_wheel))

    pins = archive.read("requirements.txt")
    assert pins == zipfile.ZipFile(io.BytesIO(program.pack())).read("requirements.txt")
    assert all(b"--hash=sha256:" in line for line in pins.splitlines())
    assert (b"\npynacl==" in pins, b"aiohttp" in pins) == (True, False)
    agent = f"{launcher.AGENT_MODULE.replace('.', '/')}.py"
    assert {launcher.OWN_SOURCE, agent, "pip/__main__.py"} <= set(archive.namelist())


@pytest.mark.parametrize("name", [".env", ".env.2026-01-01", "parents.env"])
def test_settings_inside_the_package_are_not_packed(name):
    assert program.NOT_PACKED.fullmatch(name)


def test_missing_pip_is_explained(monkeypatch):
    monkeypatch.setitem(sys.modules, "pip", None)

    with pytest.raises(Failed, match="pip is missing"):
        program.pack()
