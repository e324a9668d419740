"""Running VMs that do not respond are reported, and left alone until the user requests a rebuild."""

from __future__ import annotations

from pvelab.lab import Lab
from support.scenarios.harness import Homelab
from support.scenarios.world import NAME, ONLY_PVE3, nodes_with_running_vm, ready_members, uuids

QUICK = {**ONLY_PVE3, "VM_START_TIMEOUT": "30"}


def resets(lab: Lab) -> int:
    return sum("reset" in request.what for request in lab.writes)


def test_vm_that_hangs_is_reported_each_time_and_neither_rebooted_nor_rebuilt_until_it_is_named(
    lab: Lab, homelab: Homelab
) -> None:
    lab.fault("stuck-boot")
    assert homelab(**QUICK).exit_code == 3
    before = uuids(lab)
    for _ in range(2):
        run = homelab(**QUICK)
        assert run.exit_code == 3, run.text
        assert f"VM {NAME} (vmid=100) is running but not responding" in run.err
        assert f"rebuild {NAME}" in run.err

    assert resets(lab) == 0
    assert uuids(lab) == before
    assert nodes_with_running_vm(lab) == ["pve3"]

    lab.clear_faults()
    named = homelab("--replace", NAME, **QUICK)

    assert named.exit_code == 0, named.text
    assert uuids(lab)[100] != before[100]
    assert ready_members(lab) == {"k3s-server", NAME}
