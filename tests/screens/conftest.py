"""Common days, each with a text file of what the owner sees. They use the emulator and the homes of the scenarios."""

import pytest

from e2e.conftest import direct_requests, joined_home, lab, processes, quick_start, session_lab, shared_clock
from support.screens import ScreenFile
from support.server_faults import shorten_waits_for_stalled_ports

__all__ = ["direct_requests", "joined_home", "lab", "processes", "quick_start", "session_lab", "shared_clock"]


@pytest.fixture
def screens(snapshot, monkeypatch):
    """The day's file."""
    shorten_waits_for_stalled_ports(monkeypatch)
    return snapshot.use_extension(ScreenFile)


@pytest.fixture
def home(quick_start):
    """The quick start after its first scheduled run."""
    home = quick_start("bare")
    home.tick()
    return home
