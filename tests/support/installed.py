"""homelab as pipx and uv install it: its own package and command, without the clone around."""

import subprocess
import sys
from pathlib import Path

PROJECT = Path(__file__).parents[2]


def installed(folder: Path, project: Path = PROJECT) -> dict[str, str]:
    """Install it there, without libraries: it has those of the tests. Returns the environment in which it is found."""
    packages = folder / "installed"
    install = [sys.executable, "-m", "pip", "install", "--quiet", "--no-deps", "--no-index", "--no-build-isolation"]
    done = subprocess.run([*install, "--target", packages, project], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return {"PATH": f"{packages}/bin:/usr/bin:/bin", "PYTHONPATH": str(packages), "HOME": str(folder)}
