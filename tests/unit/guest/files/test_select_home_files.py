"""The program that decides which parts of /home are left out of the copy on the data disk."""

import json
import os
import runpy
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from homelab.guest.files import select_home_files as program


@pytest.mark.parametrize(
    ("path", "line"),
    [
        ("/home/ann/größe 1", "/home/ann/größe 1\n"),
        ("/home/ann/two\nlines", "/home/ann\n"),
        ("/home/ann/latin-\udce9", "/home/ann\n"),
    ],
)
def test_name_that_cannot_be_printed_is_reported_by_its_directory(path, line):
    assert program.to_lines([path]) == line


def test_file_that_disappears_while_it_is_measured_counts_as_empty(tmp_path):
    assert program.used_bytes(str(tmp_path / "gone"), tmp_path.stat().st_dev, 1000) == 0


def test_files_of_another_file_system_are_not_counted(tmp_path):
    (tmp_path / "film").write_bytes(os.urandom(20_000))

    assert program.used_bytes(str(tmp_path), tmp_path.stat().st_dev + 1, 1000) == 0


def test_large_file_beside_the_home_directories_is_printed(tmp_path, monkeypatch, capsys):
    (tmp_path / "home/ann").mkdir(parents=True)
    (tmp_path / "home/ann/notes").touch()
    (tmp_path / "home/swapfile").touch()
    monkeypatch.setattr(program, "used_bytes", lambda path, _device, limit: limit if path.endswith("swapfile") else 1)

    program.main("print", f"{tmp_path}/")

    assert json.loads(capsys.readouterr().out) == ["/home/swapfile"]


@pytest.mark.parametrize(("used_percent", "left_out"), [(79, "/home/ann/films"), (80, "/home")])
def test_copy_excludes_what_does_not_fit_and_what_is_already_on_the_data_disk(
    tmp_path, monkeypatch, used_percent, left_out
):
    (tmp_path / "fstab").write_text(
        "/var/lib/homelab/data/home/ann/my\\040app /home/ann/my\\040app none bind 0 0\n"
        "/var/lib/homelab/data/srv /srv none bind 0 0\n"
        "nas:/music /home/ann/music nfs defaults 0 0\n"
    )
    disk = SimpleNamespace(f_blocks=105, f_bfree=105 - used_percent, f_bavail=100 - used_percent)
    monkeypatch.setattr(program, "open", lambda path, mode: (tmp_path / Path(path).name).open(mode), raising=False)
    monkeypatch.setattr(program, "find_too_large", lambda _root: ["/home/ann/films"])
    monkeypatch.setattr(os, "statvfs", lambda _path: disk)

    program.main("save")

    assert (tmp_path / "left-out").read_text() == f"{left_out}\n"
    assert (tmp_path / "excluded").read_text() == f"{left_out}\0/home/ann/my app\0"


def test_program_prints_an_empty_list_for_a_small_home(tmp_path, monkeypatch, capsys):
    (tmp_path / "home/ann").mkdir(parents=True)
    (tmp_path / "home/ann/notes").write_text("mine")
    monkeypatch.setattr(sys, "argv", ["select_home_files.py", "print", str(tmp_path)])

    runpy.run_path(program.__file__, run_name="__main__")

    assert json.loads(capsys.readouterr().out) == []
