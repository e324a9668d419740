"""The start and the end of the process, with stand-ins for its streams, its signals and its exit."""

import errno
import os
import runpy
import signal
import sys
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from homelab import main
from homelab.cli import process
from homelab.runtime.invocation import PACKAGE


@pytest.fixture
def system(monkeypatch):
    """Stands for `os`, `sys` and `signal`, so that the test process itself stays as it is."""
    system = SimpleNamespace(
        stdin=Mock(),
        stdout=Mock(),
        stderr=Mock(),
        devnull=os.devnull,
        write=Mock(),
        _exit=sys.exit,
        SIGINT=signal.SIGINT,
        default_int_handler=signal.default_int_handler,
        handlers={signal.SIGINT: signal.default_int_handler},
    )
    system.getsignal = system.handlers.get
    system.signal = system.handlers.__setitem__
    for name in ("os", "sys", "signal"):
        monkeypatch.setattr(process, name, system)
    monkeypatch.setattr(process.lazy_imports, "enable", lambda: None)  # it would change the imports of later tests
    return system


def test_closed_stream_is_reopened_on_the_null_device(system):
    system.stdout = None
    stderr = system.stderr

    process.set_up()

    with system.stdout as reopened:
        assert (reopened.name, reopened.writable()) == (os.devnull, True)
    assert system.stderr is stderr


@pytest.mark.parametrize("write_error", [None, BrokenPipeError()])
def test_early_ctrl_c_exits_with_130_even_if_nothing_can_be_printed(system, write_error):
    system.write.side_effect = write_error
    process.set_up()

    with pytest.raises(SystemExit) as exited:
        system.handlers[signal.SIGINT](signal.SIGINT, None)

    assert exited.value.code == 130


def test_background_job_keeps_ignoring_ctrl_c(system):
    system.handlers[signal.SIGINT] = signal.SIG_IGN

    process.set_up()

    assert system.handlers == {signal.SIGINT: signal.SIG_IGN}


@pytest.mark.parametrize(
    ("flush_error", "code", "final_code", "is_reported"),
    [
        (None, 3, 3, False),
        (BrokenPipeError(), 0, 0, False),
        (OSError(errno.ENOSPC, "No space left on device"), 0, 1, True),
        (OSError(errno.ENOSPC, "No space left on device"), 3, 3, True),
    ],
)
def test_lost_output_fails_the_run_unless_the_reader_has_left(system, flush_error, code, final_code, is_reported):
    system.stdout.flush.side_effect = flush_error

    with pytest.raises(SystemExit) as exited:
        process.exit_now(code)

    assert (exited.value.code, system.write.called) == (final_code, is_reported)


@pytest.mark.parametrize(
    "start",
    [
        lambda: runpy.run_path(str(PACKAGE / "__main__.py"), run_name="__main__"),
        lambda: runpy.run_path(str(PACKAGE / "main.py"), run_name="__main__"),
        main.start,
    ],
    ids=["python -m homelab", "python -m homelab.main", "script of an earlier version"],
)
def test_each_entry_point_handles_ctrl_c_and_exits_with_the_code_of_the_command(system, monkeypatch, capsys, start):
    monkeypatch.setattr(sys, "argv", ["homelab", "stauts"])

    with pytest.raises(SystemExit) as exited:
        start()

    assert exited.value.code == 2
    assert "unknown command 'stauts'" in capsys.readouterr().err
    assert system.handlers[signal.SIGINT] is not signal.default_int_handler


def test_importing_the_main_module_starts_nothing(system, capsys):
    runpy.run_path(str(PACKAGE / "__main__.py"), run_name="homelab.__main__")

    assert capsys.readouterr() == ("", "")
    assert system.handlers[signal.SIGINT] is signal.default_int_handler
