"""The install script of k3s in a guest: files, units, messages, exit codes."""

from __future__ import annotations

import subprocess
from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import Any

import pytest

from lab.guest_world import VERSION, Bench, output, play, shell
from pvelab.guest.machine import GuestMachine
from pvelab.k3s.installer import BINARY, INSTALL_SCRIPT
from pvelab.k3s.release import k3s_binary

HERE = "INSTALL_K3S_SKIP_DOWNLOAD=true"
NOT_STARTED = f"{HERE} INSTALL_K3S_SKIP_START=true"
SCRIPT = "sh /root/install.sh"


def play_in_guest(folder: Path, scenario: Callable[[Bench, GuestMachine], Coroutine[Any, Any, None]]) -> None:
    """A booted guest with k3s and its install script."""

    async def whole(bench: Bench) -> None:
        machine = await bench.booted(bench.vm(100, "agent"))
        machine.files.provide(BINARY, k3s_binary(VERSION), mode=0o755)
        machine.files.provide("/root/install.sh", INSTALL_SCRIPT.encode())
        await scenario(bench, machine)

    play(folder, whole)


def test_script_creates_the_unit_of_an_agent(tmp_path: Path) -> None:
    async def scenario(_bench: Bench, machine: GuestMachine) -> None:
        await output(machine, f"{NOT_STARTED} INSTALL_K3S_EXEC=agent {SCRIPT}")
        assert (await output(machine, "k3s --version")).startswith(f"k3s version {VERSION} ")
        assert await output(machine, "systemctl is-enabled k3s-agent") == "enabled\n"
        assert await output(machine, "stat -c %a /etc/systemd/system/k3s-agent.service.env") == "600\n"

    play_in_guest(tmp_path, scenario)


@pytest.mark.parametrize(
    ("env", "text"),
    [
        ("INSTALL_K3S_EXEC=agent", "the script downloads nothing"),
        (HERE, f"Executable k3s binary not found at {BINARY}"),
    ],
)
def test_script_fails_when_the_binary_is_missing(tmp_path: Path, env: str, text: str) -> None:
    async def scenario(_bench: Bench, machine: GuestMachine) -> None:
        machine.files.remove(BINARY)
        result = await shell(machine, f"{env} {SCRIPT}")
        assert (result.exit_code, result.err.decode()[:9]) == (1, "[ERROR]  ")
        assert text in result.err.decode()

    play_in_guest(tmp_path, scenario)


def test_without_a_command_and_url_a_server_is_installed(tmp_path: Path) -> None:
    async def scenario(_bench: Bench, machine: GuestMachine) -> None:
        await output(machine, f"{HERE} INSTALL_K3S_SKIP_ENABLE=true {SCRIPT}")
        assert await output(machine, "systemctl show -p UnitFileState --value k3s") == "disabled\n"
        assert (await shell(machine, "systemctl is-active k3s")).exit_code == 3

    play_in_guest(tmp_path, scenario)


def test_unchanged_second_run_does_not_start_a_stopped_service(tmp_path: Path) -> None:
    async def scenario(_bench: Bench, machine: GuestMachine) -> None:
        await output(machine, f"{NOT_STARTED} {SCRIPT}")
        again = await output(machine, f"{HERE} {SCRIPT}")
        assert again.splitlines()[-1] == "[INFO]  No change detected so skipping service start"

    play_in_guest(tmp_path, scenario)


def test_start_that_fails_gives_systemctls_exit_code(tmp_path: Path) -> None:
    async def scenario(_bench: Bench, machine: GuestMachine) -> None:
        result = await shell(machine, f"{HERE} INSTALL_K3S_EXEC=agent {SCRIPT}")
        assert result.exit_code == 1
        assert b"Job for k3s-agent.service failed because the control process exited" in result.err

    play_in_guest(tmp_path, scenario)


def test_uninstall_removes_everything_but_the_node_password(tmp_path: Path) -> None:
    async def scenario(bench: Bench, machine: GuestMachine) -> None:
        bench.existing()
        await bench.passes(15)
        token = (await output(bench.guests.existing, "cat /var/lib/rancher/k3s/server/token")).strip()
        await output(machine, f"{HERE} K3S_URL=https://{bench.network.outside(1)}:6443 K3S_TOKEN={token} {SCRIPT}")
        assert await output(machine, "systemctl is-active k3s-agent") == "active\n"
        await output(machine, "k3s-agent-uninstall.sh")
        for path in (BINARY, "/etc/rancher/k3s", "/var/lib/rancher/k3s", "/usr/local/bin/k3s-agent-uninstall.sh"):
            assert not machine.files.exists(path), path
        assert machine.files.exists("/etc/rancher/node/password")
        assert (await shell(machine, "systemctl is-active k3s-agent")).exit_code == 4

    play_in_guest(tmp_path, scenario)


def test_script_cut_short_installs_nothing(tmp_path: Path) -> None:
    async def scenario(_bench: Bench, machine: GuestMachine) -> None:
        machine.files.provide("/root/install.sh", INSTALL_SCRIPT[:-10].encode())
        assert (await shell(machine, f"{NOT_STARTED} {SCRIPT}")).exit_code != 0
        assert (await shell(machine, "systemctl is-active k3s")).exit_code == 4

    play_in_guest(tmp_path, scenario)


def test_script_says_outside_the_emulator_that_it_is_a_stand_in() -> None:
    done = subprocess.run(["sh", "-s"], input=INSTALL_SCRIPT, capture_output=True, text=True, check=False)
    assert done.returncode == 1
    assert "works only in guests of pvelab" in done.stderr
