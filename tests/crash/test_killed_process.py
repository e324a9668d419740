"""Crash recovery with fully separate homelab and emulator processes, in real time and with kill -9."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
import requests
from dotenv import dotenv_values

from crash.processes import SOURCES

PACE = "0.02"
PATIENCE_S = 600.0
NODES = ("pve1", "pve2", "pve3")


@dataclass(frozen=True, slots=True)
class Site:
    """An emulator in a separate process, accessed only through its `.env`."""

    folder: Path
    env: Mapping[str, str]

    def get(self, path: str) -> Any:
        """Send a GET to the first node with the token, and return the data."""
        host, port = self.env["PVE_IPS"].partition(",")[0], self.env["PROXMOX_PORT"]
        answer = requests.get(
            f"https://{host}:{port}/api2/json{path}",
            headers={"Authorization": f"PVEAPIToken={self.env['API_TOKEN']}"},
            verify=self.env["PROXMOX_CA_BUNDLE"],
            timeout=10,
        )
        answer.raise_for_status()
        return answer.json()["data"]

    def homelab(self, *arguments: str) -> subprocess.Popen[str]:
        """Start the tool."""
        home = self.folder / "home"
        home.mkdir(exist_ok=True)
        return subprocess.Popen(
            [sys.executable, "-m", "homelab.main", "--env", str(self.folder / ".env"), *arguments],
            env={"HOME": str(home), "PATH": "/usr/bin:/bin", "PYTHONPATH": str(SOURCES)},
            cwd=home,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )


@pytest.fixture
def site(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Site]:
    """The parameter gives the seed, and the fault that slows the task during which the run is killed."""
    seed, fault = request.param
    command = [sys.executable, "-m", "pvelab", "--seed", seed, "--pace", PACE, "--folder", str(tmp_path)]
    command += ["--fault", fault]
    environment = {**os.environ, "PYTHONPATH": str(SOURCES)}
    with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, text=True) as lab:
        assert lab.stdout is not None
        assert any("Ctrl-C stops the emulator" in line for line in lab.stdout)
        values = dotenv_values(tmp_path / ".env")
        yield Site(tmp_path, {name: value or "" for name, value in values.items()})
        lab.send_signal(signal.SIGINT)


def _until(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + PATIENCE_S
    while not condition():
        assert time.monotonic() < deadline, "it did not come to that"
        time.sleep(0.02)


CREATION = ("healthy:without=pve3", "slow-tasks:kind=qmcreate,seconds=25")
REBUILD = ("stopped", "slow-tasks:kind=qmstart,seconds=25")


@pytest.mark.parametrize(
    ("site", "via", "task", "words"),
    [
        (CREATION, "api", "qmcreate", ()),
        (CREATION, "ssh", "qmcreate", ()),
        (REBUILD, "api", "qmstart", ("--replace", "pve3")),
    ],
    indirect=["site"],
    ids=["creation-api", "creation-ssh", "rebuild-api"],
)
def test_run_killed_during_a_task_is_resumed_by_the_next_run(
    site: Site, via: str, task: str, words: tuple[str, ...]
) -> None:
    killed = site.homelab("--via", via, *words)
    _until(lambda: [one for one in site.get("/nodes/pve3/tasks?source=active") if one["type"] == task])
    killed.kill()
    killed.communicate()

    second = site.homelab("--via", via)
    said, _ = second.communicate(timeout=PATIENCE_S)

    assert second.returncode == 0, said
    vms = [vm for node in NODES for vm in site.get(f"/nodes/{node}/qemu")]
    assert [vm["name"] for vm in vms] == [f"k3s-vm-{node}" for node in NODES]
    assert {vm["status"] for vm in vms} == {"running"}
    assert not [vm for vm in vms if "homelab-unfinished" in vm.get("tags", "")]
    assert {volume["vmid"] for volume in site.get("/nodes/pve3/storage/vmdata/content?content=images")} == {102}
