"""How scripts/real-k3s takes its arguments. Nothing here needs root or starts a guest."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

PROJECT = Path(__file__).parents[3]


@pytest.mark.parametrize(
    ("arguments", "files", "cause"),
    [
        ("up", (), "a directory with an install.sh"),
        ("test .", ("v1.35.6+k3s1/k3s",), "a directory with an install.sh"),
        ("up .", ("install.sh", "latest/k3s"), "has no release"),
        ("up . 5", ("install.sh", "v1.35.6+k3s1/k3s"), "from 1 to 4"),
        ("kubectl get nodes", (), "no lab is running"),
    ],
)
def test_command_that_cannot_work_is_refused_before_anything_is_built(
    tmp_path: Path, arguments: str, files: tuple[str, ...], cause: str
) -> None:
    for name in files:
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).touch()
    environment = {"PATH": "/usr/bin:/bin", "REAL_K3S_RUN": "run", "REAL_GUESTS_IMAGE": "image"}
    command = [PROJECT / "scripts/real-k3s", *arguments.split()]

    result = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True)

    assert (result.returncode, cause in result.stderr) == (2, True), result.stderr
    assert not (tmp_path / "run").exists()
    assert not (tmp_path / "image").exists()
