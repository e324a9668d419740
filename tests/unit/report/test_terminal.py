"""Writing to streams that are closed, full or of unknown size."""

import sys
from errno import ENOSPC
from unittest.mock import Mock

import pytest

from homelab.report.terminal import Output, display_width, terminal_size
from support.terminal import terminal


def test_nothing_is_printed_after_the_output_is_closed(capsys):
    output = Output()
    output.close()

    output.to_stdout("a late result")
    output.to_stderr("a late warning")

    assert capsys.readouterr() == ("", "")


def test_output_continues_on_stderr_after_one_warning_if_the_disk_is_full(capsys, tmp_path):
    output = Output()
    with (tmp_path / "out").open("w") as file, pytest.MonkeyPatch.context() as patch:
        full = Mock(wraps=file, encoding="utf-8", write=Mock(side_effect=OSError(ENOSPC, "No space left on device")))
        patch.setattr(sys, "stdout", full)
        output.to_stdout("first")
        output.to_stdout("second")

    assert capsys.readouterr().err.splitlines() == [
        "warning: cannot write to standard output (No space left on device); continuing on stderr",
        "first",
        "second",
    ]


def test_terminal_that_reports_no_size_has_80_columns(monkeypatch):
    with terminal("", monkeypatch, columns=0):
        assert terminal_size(sys.stderr) == (80, 24)


def test_combining_accent_takes_no_column():
    assert display_width("cafe\u0301") == 4
