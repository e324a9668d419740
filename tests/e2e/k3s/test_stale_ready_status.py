"""After a cluster outage, Nodes keep their old Ready status until the cluster evaluates them again."""

from __future__ import annotations

import pytest

from pvelab.lab import Lab
from support.clock import SteppingClock
from support.scenarios.harness import Homelab
from support.scenarios.world import NAME, power_off, ready_members

OTHERS = {"k3s-vm-pve1", "k3s-vm-pve2"}


@pytest.fixture
def standstill(lab: Lab, disks: int) -> None:
    """Two of three servers are off, and the third hangs in its boot: etcd has no quorum."""
    lab.reset("self-founded", disks=disks)
    lab.shell("pve1", "qm stop 100")
    lab.shell("pve2", "qm stop 101")
    lab.shell("pve3", "qm stop 102")
    lab.fault("stuck-boot", vm=NAME)
    lab.shell("pve3", "qm start 102")


@pytest.mark.usefixtures("standstill")
@pytest.mark.parametrize(("disks", "said"), [(2, "cannot be checked"), (1, "is not joined")])
def test_hung_vm_does_not_count_as_ready_after_a_run_starts_the_other_servers(
    lab: Lab, homelab: Homelab, via: str, said: str
) -> None:
    run = homelab("--via", via, VM_START_TIMEOUT="60")

    assert run.exit_code == 3, run.text
    assert f"{NAME} already in cluster" not in run.out
    assert f"{NAME} {said}" in run.err
    assert ready_members(lab) == OTHERS


@pytest.mark.usefixtures("standstill")
def test_vm_that_hangs_is_not_called_ready_just_after_the_other_servers_came_back(lab: Lab, homelab: Homelab) -> None:
    lab.shell("pve3", "sleep 300")
    lab.shell("pve1", "qm start 100")
    lab.shell("pve2", "qm start 101")
    lab.wait_until(lambda: "Ready" in lab.shell("k3s-vm-pve1", "kubectl get nodes || true"))
    assert ready_members(lab) == {*OTHERS, NAME}, "k3s has not noticed yet"

    status = homelab("status")

    assert status.exit_code == 1, status.text
    assert status.out.startswith("k3s-vm-pve3 is not responding")
    assert "2 of 3 nodes Ready" in status.out
    assert "  restart after asking  " in homelab("plan").out


def test_run_after_a_power_cut_waits_for_live_members_and_the_next_run_does_not_wait(
    lab: Lab, homelab: Homelab, shared_clock: SteppingClock
) -> None:
    lab.reset("self-founded")
    power_off(lab, "pve1", "pve2", "pve3")
    began = shared_clock.now()

    run = homelab()

    assert run.exit_code == 0, run.text
    assert shared_clock.now() - began < 60, "k3s needs half a minute to start, and longer to notice what is down"
    began = shared_clock.now()
    assert homelab().exit_code == 0
    assert shared_clock.now() - began < 1


def test_run_waits_for_an_only_server_that_its_owner_has_just_started_and_that_boots_slowly(lab, homelab):
    lab.reset("self-founded", servers=1, disks=1)
    assert homelab().exit_code == 0
    lab.shell("pve1", "qm shutdown 100")
    lab.fault("slow-boot", machine="k3s-vm-pve1", seconds=100)
    lab.shell("pve1", "qm start 100")

    run = homelab()

    assert run.exit_code == 0, run.text
    assert "k3s-vm-pve1" in ready_members(lab)
