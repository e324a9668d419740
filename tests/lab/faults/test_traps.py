"""Traps see every request as it comes in, and decide what happens to it."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from dataclasses import dataclass, field

import pytest
import requests

from lab.lab_clients import PATIENCE_S, address, ssh, version
from pvelab.lab import Lab
from pvelab.network.interception import Arrival
from pvelab.proxmox.state import Action


@dataclass(slots=True)
class Trap:
    """Applies one action to every request, and records requests and disconnects."""

    action: Action | None
    came: list[str] = field(default_factory=list)

    def take(self, arrival: Arrival) -> Action | None:
        self.came.append(f"{arrival.machine}: {arrival.method} {arrival.path or arrival.command_line}")
        return self.action


def on_node(lab: Lab, command: str) -> subprocess.CompletedProcess[str]:
    return ssh(lab, f"root@{address(lab)}", command)


def create(lab: Lab) -> requests.Response:
    return requests.post(
        f"https://{address(lab)}:{lab.env['PROXMOX_PORT']}/api2/json/nodes/pve1/qemu",
        data={"vmid": "100"},
        headers={"Authorization": f"PVEAPIToken={lab.env['API_TOKEN']}"},
        verify=lab.env["PROXMOX_CA_BUNDLE"],
        timeout=PATIENCE_S,
    )


@pytest.fixture(autouse=True)
def no_trap_stays(lab: Lab) -> Iterator[None]:
    yield
    lab.clear_faults()


def test_a_trap_sees_requests_on_both_transports_and_lets_them_through(lab: Lab) -> None:
    trap = Trap(None)
    lab.on_request(trap.take)

    assert version(lab).ok
    assert on_node(lab, "hostname").stdout.strip() == "pve1"

    assert trap.came == ["pve1: GET /version", "pve1:  hostname"]
    lab.clear_faults()
    assert version(lab).ok
    assert len(trap.came) == 2


def test_disconnect_callback_runs_after_the_work_and_before_the_client_notices(lab: Lab) -> None:
    cut: list[bool] = []
    action = Action("reset-after", when_cut=lambda: cut.append(100 in lab.snapshot()["vms"]))
    lab.on_request(Trap(action).take)

    with pytest.raises(requests.ConnectionError):
        create(lab)
    assert on_node(lab, "true").returncode == 255

    assert cut == [True, True]


def test_request_runs_even_if_its_response_is_altered(lab: Lab) -> None:
    lab.on_request(Trap(Action("altered", alter=lambda answer: b"<html>" + answer[:3])).take)

    page = create(lab)
    printed = on_node(lab, "hostname").stdout

    assert (page.status_code, page.text[:6]) == (200, "<html>")
    assert printed == "<html>pve"
    assert 100 in lab.snapshot()["vms"]
