"""The import contracts in pyproject.toml. Unlike the rules in test_layers.py, they are in the quick tier."""

import os
import subprocess
import sys
from pathlib import Path

PROJECT = Path(__file__).parents[3]
SOURCE = PROJECT / "src"


def test_import_contracts_hold() -> None:
    command = [Path(sys.executable).with_name("lint-imports"), "--no-cache"]
    environment = {**os.environ, "PYTHONPATH": str(SOURCE)}

    result = subprocess.run(command, cwd=PROJECT, env=environment, capture_output=True, text=True, check=False)

    assert result.returncode == 0, result.stdout + result.stderr
