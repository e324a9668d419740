"""Stories of k3s that starts from its data disk, and of a disk that is not there at the boot."""

from __future__ import annotations

from e2e.conftest import Homelab
from e2e.world import NAME, ONLY_PVE3
from pvelab.lab import Lab


def test_k3s_starts_without_warnings_and_its_environment_comes_along(lab: Lab, homelab: Homelab) -> None:
    assert homelab(**ONLY_PVE3).exit_code == 0
    assert "EnvironmentFile=-/etc/default/%N" in lab.shell(NAME, "systemctl cat k3s-agent")
    lab.shell(NAME, "mkdir -p /etc/default; echo GOGC=50 > /etc/default/k3s-agent; systemctl restart k3s-agent")

    assert "tar:" not in lab.shell(NAME, "journalctl -u k3s-agent -o cat")
    assert homelab("--replace", NAME, **ONLY_PVE3).exit_code == 0
    assert lab.shell(NAME, "cat /etc/default/k3s-agent") == "GOGC=50\n"
