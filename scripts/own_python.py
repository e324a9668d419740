"""Restarts a script in the project's .venv if another Python started it."""

import os
import sys
from pathlib import Path

PROJECT = Path(__file__).resolve().parents[1]
PYTHON = PROJECT / ".venv" / "bin" / "python"


def restart_in_venv() -> None:
    """Restart the script with the Python in .venv. Return if that is already running or does not exist."""
    if PYTHON.exists() and Path(sys.prefix) != PYTHON.parents[1]:
        os.execv(PYTHON, [str(PYTHON), *sys.argv])
