"""Runs homelab in this process, on a simulated clock."""

from __future__ import annotations

import io
import os
import socket
from contextlib import redirect_stderr, redirect_stdout
from pathlib import Path
from unittest.mock import patch

from support.clock import SteppingClock
from support.commands import commands
from support.names import numbers_only


def run_homelab(home: Path, clock: SteppingClock, *arguments: str, may_fail: bool = False) -> str:
    """Run homelab with the `.env` in `home`, and return all that it has printed."""
    output = io.StringIO()
    with (
        patch.dict(os.environ, {"HOME": str(home), "PATH": os.environ["PATH"]}, clear=True),
        patch("socket.getaddrinfo", numbers_only(socket.getaddrinfo)),
        redirect_stdout(output),
        redirect_stderr(output),
    ):
        exit_code = commands()["main"](["--env", str(home / ".env"), *arguments], clock=clock)
    if exit_code and not may_fail:
        raise SystemExit(f"homelab {' '.join(arguments)} exited with code {exit_code}:\n{output.getvalue()}")
    return output.getvalue()
