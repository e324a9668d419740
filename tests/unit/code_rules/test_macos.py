"""macOS checks that run on Linux. scripts/test also checks types for macOS, and test_schedule.py covers launchd."""

import re
import subprocess
import tomllib
from pathlib import Path

import pytest
from packaging import tags
from packaging.utils import parse_wheel_filename

import environment
from support.macos import be_a_mac

PROJECT = Path(__file__).parents[3]
PACKAGE = PROJECT / "src" / "homelab"
SCRIPTS = [PROJECT / "scripts" / name for name in ("setup", "environment.py", "test", "demo", "own_python.py")]
ABOUT_THIS_MACHINE = [
    *SCRIPTS,
    *(
        file
        for room in ("config", "state", "cli/commands/init", "cli/commands/schedule")
        for file in (PACKAGE / room).glob("*.py")
    ),
    *(file for file in (PACKAGE / "clients/ssh").glob("*.py") if file.name != "files.py"),
    *(
        PACKAGE / f"{name}.py"
        for name in ("context/lifecycle", "clients/http", "clients/kubeconfig", "vm_manager/preflight/host")
    ),
    *(PACKAGE / "operations" / f"{name}.py" for name in ("create_cluster", "kubeconfig", "destroy/local_files")),
    PACKAGE / "cli/commands/kubeconfig.py",
]
"""The files whose commands run on the user's machine, or are shown to be typed there."""
GNU_ONLY = re.compile(
    r"\b(?:sed (?:-i |-r|-z)|stat -c|date -d|grep -P|base64 -w|readlink -[em]|(?:cp|mv|ln|install) -[tTD]\b"
    r"|(?:sed|stat|date|rm|cp|mv|ln|install|mkdir|chmod|chown|head|tail|xargs|mktemp) --[a-z]"
    r"|(?:timeout|flock|sha256sum|getent|xdg-open) [-$\d{]|nproc\b)"
)
OPENS_LINUX_FILE = re.compile(r"""(?:Path|open)\(f?["'](/(?:proc|sys|run|etc/os-release)[^"']*)""")


@pytest.mark.parametrize("python", [(3, 11), (3, 12), (3, 13), (3, 14), (3, 15)], ids=str)
def test_each_locked_package_has_a_wheel_for_apple_silicon(python):
    """Intel Macs are excluded, because cryptography no longer publishes a wheel for them."""
    platforms = list(tags.mac_platforms((13, 0), "arm64"))
    abi = "cp{}{}".format(*python)
    fitting = {*tags.cpython_tags(python, [abi], platforms), *tags.compatible_tags(python, abi, platforms)}
    packages = tomllib.loads((PROJECT / "poetry.lock").read_text())["package"]

    def has_wheel(package):
        wheels = [file["file"] for file in package["files"] if file["file"].endswith(".whl")]
        return any(parse_wheel_filename(wheel)[3] & fitting for wheel in wheels)

    assert packages
    assert [package["name"] for package in packages if not has_wheel(package)] == []


def test_no_local_command_needs_gnu_tools():
    found = {file.name: GNU_ONLY.findall(file.read_text()) for file in ABOUT_THIS_MACHINE}

    assert {name: commands for name, commands in found.items() if commands} == {}


def test_no_file_is_needed_that_only_linux_has():
    run_in_vms = PACKAGE / "guest" / "files"
    files = [*SCRIPTS, *(file for file in PACKAGE.rglob("*.py") if file.parent != run_in_vms)]

    opened = {path for file in files for path in OPENS_LINUX_FILE.findall(file.read_text())}

    assert opened == {
        "/sys/class/net",  # searched by a pattern, which finds nothing where the folder is missing
        "/sys/class/power_supply",  # searched in the same way, and never on a Mac
        "/proc/mounts",  # without it, no folder for backups counts as a share
        "/proc/sys/kernel/random/boot_id",  # without it, the host name identifies the machine of a killed run
    }
    assert [file.name for file in SCRIPTS if re.search("/proc/|/sys/", file.read_text())] == []


def test_missing_python_and_pip_are_named_for_homebrew(tmp_path, monkeypatch):
    for name, text in {"uname": "echo Darwin", "dirname": f"echo '{SCRIPTS[0].parent}'"}.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{text}\n")
        (tmp_path / name).chmod(0o755)
    be_a_mac(monkeypatch)

    without_python = subprocess.run([SCRIPTS[0]], env={"PATH": str(tmp_path)}, capture_output=True, text=True)
    with pytest.raises(environment.SetupError) as without_pip:
        environment.index_url(Path("/usr/bin/false"), {})

    for said in (without_python.stderr, without_pip.value.cure):
        assert ("brew install python" in said, "apt" in said) == (True, False)
