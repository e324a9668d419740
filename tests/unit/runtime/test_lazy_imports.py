"""Only a real process has lazy imports, so these tests start one, on a copy of the package that they can remove."""

import shutil
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

import homelab
from homelab.runtime import lazy_imports

pytestmark = pytest.mark.skipif(sys.version_info < (3, 15), reason="imports are lazy only since Python 3.15")

PROGRAM = """
import shutil, sys
from homelab.cli import process
process.set_up()
from homelab import main
from homelab.runtime import activity, clock
assert "homelab.phases" not in sys.modules
{step}
shutil.rmtree("homelab")
print(main.phases.reconcile.__name__, main.nightly.preparation.prepare_place.__name__)
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("step", "is_complete"),
    [("activity.mark_change()", True), ("clock.SystemClock().sleep(0)", True), ("", False)],
    ids=["after a change", "after a wait", "before either"],
)
def test_command_no_longer_needs_the_package_once_it_has_changed_something_or_waited(tmp_path, step, is_complete):
    shutil.copytree(Path(homelab.__file__).parent, tmp_path / "homelab")

    command = [sys.executable, "-c", PROGRAM.format(step=step)]
    run = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)

    assert (run.stdout == "reconcile prepare_place\n", "ImportError" in run.stderr) == (is_complete, not is_complete)


def test_imports_of_libraries_are_never_lazy_and_none_is_after_the_rest_is_loaded():
    try:
        lazy_imports.enable()
        is_lazy = sys.get_lazy_imports_filter()
        assert (is_lazy("homelab.main", "paramiko", None), is_lazy("paramiko.rsakey", "os", None)) == (True, False)
        assert not is_lazy(None, "os", None)  # code that `exec` runs may belong to no module

        lazy_imports.load_rest()
        assert sys.get_lazy_imports() == "normal"
    finally:
        sys.set_lazy_imports("normal")
        sys.set_lazy_imports_filter(None)


def test_python_before_3_15_keeps_its_imports(monkeypatch):
    monkeypatch.setattr(lazy_imports, "sys", SimpleNamespace(version_info=(3, 11)))

    lazy_imports.enable()
    lazy_imports.load_rest()

    assert sys.get_lazy_imports() == "normal"
