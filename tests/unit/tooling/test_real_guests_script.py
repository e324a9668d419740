"""How scripts/real-guests takes a root file system from the user. Nothing here needs root or starts a guest."""

from __future__ import annotations

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="the script needs Linux")

PROJECT = Path(__file__).parents[3]
STATUS = "var/lib/dpkg/status"
STUBS = {"uname": "echo Linux x86_64", "id": "echo 0"} | dict.fromkeys(
    ("mmdebstrap", "systemd-nspawn", "qemu-system-x86_64", "ip", "unshare"), ""
)


def run_script(directory: Path, *arguments: str, **variables: str) -> subprocess.CompletedProcess[str]:
    """Run it in that directory, with its cache there. The stub of `unshare` skips every step inside the image."""
    for program, body in STUBS.items():
        (directory / program).write_text(f"#!/bin/sh\n{body}\n")
        (directory / program).chmod(0o755)
    environment = {"PATH": f"{directory}:/usr/bin:/bin", "REAL_GUESTS_IMAGE": f"{directory}/cache/image", **variables}
    command = [PROJECT / "scripts/real-guests", *arguments]
    return subprocess.run(command, cwd=directory, env=environment, capture_output=True, text=True)


def write_root(root: Path, architecture: str = "amd64") -> None:
    """Write the smallest system that is accepted, and an archive of it beside it."""
    (root / "usr/bin").mkdir(parents=True, exist_ok=True)
    (root / STATUS).parent.mkdir(parents=True, exist_ok=True)
    (root / STATUS).write_text(f"Package: adduser\nArchitecture: all\n\nPackage: dpkg\nArchitecture: {architecture}\n")
    shutil.make_archive(str(root), "gztar", root)


@pytest.mark.parametrize("name", ["my root", "my root.tar.gz"])
def test_root_is_copied_to_its_own_cache_once_and_again_when_it_changes(tmp_path: Path, name: str) -> None:
    root = tmp_path / "my root"
    write_root(root)
    files = set(root.rglob("*"))

    runs = [run_script(tmp_path, "--root", name, "image"), run_script(tmp_path, f"--root=./{name}", "image")]
    (root / "added").touch()
    write_root(root)
    runs.append(run_script(tmp_path, "--root", name, "image"))

    assert [(run.returncode, "Building" in run.stdout) for run in runs] == [(0, True), (0, False), (0, True)]
    [cache] = (tmp_path / "cache").iterdir()
    assert cache.name.startswith("image-root-")
    assert (cache / "root/added").exists()
    assert set(root.rglob("*")) == files | {root / "added"}


@pytest.mark.parametrize(
    ("arguments", "cause"),
    [
        ("--root", "needs the path"),
        ("--root=", "needs the path"),
        ("image --root arm", "before the other arguments"),
        ("--root missing image", "missing does not exist"),
        ("--root arm image", "its architecture is arm64"),
        ("--root arm.tar.gz image", "its architecture is arm64"),
        ("--root arm/usr image", "not the top of a Debian or Ubuntu system"),
        ("--root cut.tar.gz image", "tar cannot unpack it"),
        ("--root cloud.img image", "it is a disk image"),
        ("--root . image", "it contains the cache"),
    ],
)
def test_unusable_root_is_refused_with_its_cause_and_leaves_no_copy(tmp_path: Path, arguments: str, cause: str) -> None:
    write_root(tmp_path / "arm", "arm64")
    (tmp_path / "cut.tar.gz").write_bytes((tmp_path / "arm.tar.gz").read_bytes()[:-40])
    (tmp_path / "cloud.img").write_bytes(b"QFI\xfb\0\0\0\3")

    run = run_script(tmp_path, *arguments.split())

    assert run.returncode == 2
    assert cause in run.stderr
    assert list(tmp_path.glob("cache/*/*/")) == []


def test_root_cannot_be_combined_with_another_choice_of_system(tmp_path: Path) -> None:
    run = run_script(tmp_path, "--root", ".", "image", REAL_GUESTS_LIKE="26.04")

    assert run.returncode == 2
    assert "Use only one" in run.stderr
