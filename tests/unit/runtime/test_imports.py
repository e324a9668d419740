"""Imports that wait until their module is used."""

import builtins
import sys
from importlib import import_module

import pytest

from homelab.runtime.imports import lazy_imports


@pytest.fixture(autouse=True)
def sample_package(tmp_path, monkeypatch):
    package = tmp_path / "sample"
    package.mkdir()
    (package / "__init__.py").write_text("VALUE = 1")
    (package / "part.py").write_text("from sample import VALUE as BASE\nVALUE = BASE + 1")
    monkeypatch.syspath_prepend(tmp_path)
    yield
    for name in list_loaded():
        del sys.modules[name]


def list_loaded():
    return [name for name in ("sample", "sample.part") if name in sys.modules]


def test_each_module_is_loaded_on_its_first_use():
    with lazy_imports():
        import sample
        from sample import part

    assert list_loaded() == []
    assert (sample.VALUE, list_loaded()) == (1, ["sample"])
    assert (part.VALUE, list_loaded()) == (2, ["sample", "sample.part"])


def test_patch_of_the_module_is_seen_after_its_first_use(monkeypatch):
    with lazy_imports():
        from sample import part
    assert part.VALUE == 2

    monkeypatch.setattr("sample.part.VALUE", 3)

    assert part.VALUE == 3


def test_imports_of_other_files_are_not_deferred():
    with lazy_imports():
        assert import_module("sample.part").BASE == 1


def test_ctrl_c_in_the_block_restores_normal_imports():
    before = builtins.__import__

    with pytest.raises(KeyboardInterrupt), lazy_imports():
        raise KeyboardInterrupt

    assert builtins.__import__ is before
