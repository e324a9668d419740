"""Installs homelab's package and command without the clone, as pipx and uv do."""

import subprocess
import sys
from pathlib import Path

PROJECT = Path(__file__).parents[2]


def installed(folder: Path, project: Path = PROJECT) -> dict[str, str]:
    """Install homelab with the libraries of the test environment, and return the variables needed to run it."""
    packages = folder / "installed"
    install = [sys.executable, "-m", "pip", "install", "--quiet", "--no-deps", "--no-index", "--no-build-isolation"]
    done = subprocess.run([*install, "--target", packages, project], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return {"PATH": f"{packages}/bin:/usr/bin:/bin", "PYTHONPATH": str(packages), "HOME": str(folder)}
