"""`python -m pvelab`: what it prints, and what it runs inside."""

from __future__ import annotations

import re
import shlex
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from pvelab.__main__ import main


def test_the_list_names_every_seed_and_fault_with_its_options(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["--list"]) == 0
    lines = capsys.readouterr().out.splitlines()
    assert "  power-cut:host_uptime_s=1200.0,disks=2" in lines
    assert "1 creates VMs as earlier versions of homelab did" in " ".join(" ".join(lines).split())
    assert "  node-down:node=...,mode=refused" in lines
    assert "Seeds:" in lines
    assert "Faults:" in lines


def test_list_can_be_piped_to_a_reader_that_exits_early() -> None:
    line = f"{shlex.quote(sys.executable)} -m pvelab --list | head -1"
    done = subprocess.run(["bash", "-o", "pipefail", "-c", line], capture_output=True, text=True, check=False)
    assert (done.returncode, done.stdout, done.stderr) == (0, "Seeds:\n", "")


def test_bare_seed_has_no_env_file(capfd: pytest.CaptureFixture[str]) -> None:
    script = 'test -e "$HOMELAB_ENV"; echo "$? $API_TOKEN$NODE_1$K3S_EXISTING_NODE_IP" ${PVE_IPS%%,*}'
    assert main(["--seed", "bare", "--", "sh", "-c", script]) == 0
    assert re.fullmatch(r"1  127[.\d]+\n", capfd.readouterr().out)


def test_command_runs_with_the_emulator_variables_and_its_own_home_directory(
    capfd: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    script = 'echo "$NODE_3"; echo "$HOME"; test -d "$HOME"; exit $(( $? + 7 ))'
    assert main(["--folder", str(tmp_path / "lab"), "--", "sh", "-c", script]) == 7
    assert capfd.readouterr().out.split() == ["pve3", str(tmp_path / "lab" / "home")]


def test_seed_nodes_and_faults_are_taken_from_the_command_line(capfd: pytest.CaptureFixture[str]) -> None:
    ask = 'curl -s --cacert $PROXMOX_CA_BUNDLE -H "Authorization: PVEAPIToken=$API_TOKEN" https://%s/api2/json/%s'
    script = "; ".join(
        [
            'first=${PVE_IPS%%,*}:8006; echo "$NODE_2"',
            ask % ("$first", "nodes/one/qemu") + " | grep -o k3s-vm-one",
            ask % ("$first", "nodes/one/network?type=bridge"),
        ]
    )
    words = ["--seed", "healthy:without=two", "--nodes", "one,two", "--fault", "bridge-missing:node=one"]
    assert main([*words, "--pace", "test", "--", "sh", "-c", script]) == 0
    lines = capfd.readouterr().out.splitlines()
    assert lines[:2] == ["two", "k3s-vm-one"]
    assert "vmbr0" not in lines[2]


def test_the_release_of_proxmox_is_chosen_on_the_command_line(capfd: pytest.CaptureFixture[str]) -> None:
    ask = 'curl -s --cacert $PROXMOX_CA_BUNDLE -H "Authorization: PVEAPIToken=$API_TOKEN"'
    script = f'{ask} "https://${{PVE_IPS%%,*}}:8006/api2/json/version"'
    assert main(["--pve", "8.2", "--seed", "old-env", "--pace", "test", "--", "sh", "-c", script]) == 0
    assert '"release":"8.2"' in capfd.readouterr().out


def test_a_command_that_does_not_exist_or_is_killed_ends_as_in_a_shell(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["--", "no-such-command"]) == 127
    assert "no-such-command: command not found" in capsys.readouterr().err
    assert main(["--", "sh", "-c", "kill -9 $$"]) == 137


@pytest.mark.parametrize(
    ("words", "said"),
    [
        (["--seed", "nonsense"], "no seed 'nonsense'"),
        (["--fault", "nonsense"], "no fault 'nonsense'"),
        (["--fault", "node-down:pve1"], "write NAME:key=value"),
        (["--nodes", "a,,b"], "give a number up to 32"),
        (["--pace", "soon"], "expected demo, test, real or a number"),
        (["--pace", "-1"], "expected a number above 0"),
    ],
)
def test_invalid_arguments_are_reported_and_exit_with_2(
    words: list[str], said: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main([*words, "--", "true"]) == 2
    assert said in capsys.readouterr().err


def test_emulator_prints_its_locations_and_runs_until_interrupted(tmp_path: Path) -> None:
    words = [sys.executable, "-m", "pvelab", "--folder", str(tmp_path), "--pace", "test"]
    with subprocess.Popen(words, stdout=subprocess.PIPE, text=True, cwd="src") as process:
        assert process.stdout
        try:
            lines = [process.stdout.readline() for _ in range(14)]
            curl = next(shlex.split(line) for line in lines if line.startswith("  curl"))
            answer = subprocess.run([*curl, "-s"], capture_output=True, text=True, timeout=5, check=False)
        finally:
            process.send_signal(signal.SIGINT)
        assert process.wait(timeout=10) == 0
    assert lines[-1] == "Ctrl-C stops the emulator.\n"
    assert '"node":"pve1"' in answer.stdout
    assert lines[1].split()[:2] == ["pve1", "https://" + curl[-1].split("/")[2]]
    assert any(str(tmp_path / ".env") in line for line in lines)
    assert (tmp_path / ".env").read_text().startswith("API_TOKEN=")


def test_emulator_cleans_up_when_terminated(tmp_path: Path) -> None:
    words = [sys.executable, "-m", "pvelab", "--nodes", "1", "--pace", "test"]
    environment = {"PATH": "/usr/bin:/bin", "TMPDIR": str(tmp_path)}
    with subprocess.Popen(words, stdout=subprocess.PIPE, text=True, cwd="src", env=environment) as process:
        assert process.stdout
        try:
            process.stdout.readline()
            assert list(tmp_path.glob("pvelab-*"))
        finally:
            process.send_signal(signal.SIGTERM)
        assert process.wait(timeout=10) == 0
    assert list(tmp_path.glob("pvelab-*")) == []
