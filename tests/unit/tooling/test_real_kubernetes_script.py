"""scripts/real-kubernetes explains itself, and exits with 77 where it cannot run. Stubs replace all its programs."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

SCRIPT = Path(__file__).parents[3] / "scripts" / "real-kubernetes"
WORKING = {"uname": "echo Linux", "unshare": "", "ip": "", "openssl": "", "micromamba": "exit 1"}


def run_script(directory: Path, argument: str, **stubs: str) -> subprocess.CompletedProcess[str]:
    for program, body in (WORKING | stubs).items():
        (directory / program).write_text(f"#!/bin/sh\n{body}\n")
        (directory / program).chmod(0o755)
    environment = {"PATH": f"{directory}:/usr/bin:/bin", "HOME": str(directory)}
    return subprocess.run([SCRIPT, argument], env=environment, capture_output=True, text=True)


def test_help_lists_the_parts_and_an_unknown_part_is_a_usage_error(tmp_path: Path) -> None:
    usage = run_script(tmp_path, "--help")
    unknown = run_script(tmp_path, "fast")

    assert usage.returncode == 0
    assert "  quick " in usage.stdout
    assert (unknown.returncode, unknown.stderr) == (2, usage.stdout)


@pytest.mark.parametrize(
    ("stubs", "reason"),
    [
        ({"uname": "echo Darwin"}, "it needs Linux"),
        ({"unshare": "exit 1"}, "cannot create network and process namespaces"),
        ({"micromamba": "exit 1"}, "micromamba could not install"),
    ],
)
def test_missing_requirement_is_explained_with_exit_code_77(tmp_path: Path, stubs: dict[str, str], reason: str) -> None:
    result = run_script(tmp_path, "quick", **stubs)

    assert result.returncode == 77
    assert reason in result.stderr


def test_installation_is_repeated_only_until_it_succeeds(tmp_path: Path) -> None:
    create_prefix = 'while [ "$1" != --prefix ]; do shift; done; mkdir -p "$2"'
    attempts = (f"{create_prefix}; exit 1", "exit 1", create_prefix, "exit 1")

    exit_codes = [run_script(tmp_path, "install", micromamba=attempt).returncode for attempt in attempts]

    assert exit_codes == [77, 77, 0, 0]


def test_etcd_part_needs_a_recent_etcd(tmp_path: Path) -> None:
    result = run_script(tmp_path, "etcd", etcdutl="exit 127")

    assert (result.returncode, "3.5 or later" in result.stderr) == (77, True)
