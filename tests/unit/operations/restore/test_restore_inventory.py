"""A restore finds every server of the old cluster that still runs, because that would make two clusters."""

import pytest

from homelab.operations.restore import inventory
from homelab.operations.restore.checks import find_blockers
from homelab.state.records.restore_progress import RestoreProgress
from unit.builders import CONFIG
from unit.operations.restore.inventories import ADDRESS, FIRST, backup
from unit.operations.worlds import World, numbered_vm


@pytest.mark.parametrize(
    ("vms", "is_listening", "evidence"),
    [
        ([numbered_vm(2)], False, []),
        ([], True, [f"{FIRST} responds at {ADDRESS}"]),
        ([numbered_vm(1, {"name": "old-k3s"})], False, ["VM old-k3s (vmid=107) is running"]),
    ],
    ids=["unrelated-vm", "outside-proxmox", "renamed"],
)
def test_old_server_that_still_runs_blocks_the_restore(request, vms, is_listening, evidence):
    world = World(request, inventory)
    world.pve.vms = vms
    world.patch.setattr(inventory, "find_listening", lambda ports: set(ports) if is_listening else set())
    context = world.context()

    found = inventory.take_inventory(context, backup(), RestoreProgress(context.journal, "sha256"))

    blockers = find_blockers(found, CONFIG)
    assert [problem.why for problem in blockers] == evidence
    assert all(" restore --rollback FILE\n" in problem.cure for problem in blockers)
