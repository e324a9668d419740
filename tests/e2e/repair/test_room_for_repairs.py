"""A thin pool has room for the repair of a VM, or its owner is warned."""

import json

from support.homes import fill_thin_pool
from support.scenarios.world import vm_on

ONLY_PVE1 = {"NODE_ENABLED_2": "0", "NODE_ENABLED_3": "0", "BACKUP_DIR": "off"}
POOL_GIB = 345
"""A renewal leaves 69 GiB of it free, and another rebuild 34.5 GiB. A new OS takes about 4 GiB."""


def test_pool_that_refuses_a_renewal_allows_a_rebuild_and_has_a_warning_before_it_refuses_that(lab, homelab, receiver):
    lab.reset("healthy")
    vmid, _ = vm_on(lab, "pve1")
    first_disk = lab.system_disk(vmid)
    scheduled = {"NOTIFY_URL": f"{receiver.url}/home", **ONLY_PVE1}

    fill_thin_pool(lab, POOL_GIB, free_gib=50)
    assert "thin pool to at most 80%" in homelab("renew", "pve1", "--dry-run", **ONLY_PVE1).text
    rebuilt = homelab("rebuild", "pve1", "--yes", **ONLY_PVE1)
    assert (rebuilt.exit_code, lab.system_disk(vmid) != first_disk) == (0, True), rebuilt.text
    assert "has less than" not in rebuilt.text

    fill_thin_pool(lab, POOL_GIB, free_gib=38.8)
    assert [homelab("--cron", **scheduled).exit_code for _ in range(2)] == [0, 0]
    (message,) = receiver.taken()
    assert "local-lvm on pve1 has less than 39 GiB free" in message.title
    assert " prune" in message.text

    for command in ("status", "doctor"):
        run = homelab(command, "--json", **ONLY_PVE1)
        assert (run.exit_code, json.loads(run.out)["is_healthy"]) == (0, True), run.text
    status = homelab("status", **ONLY_PVE1)
    assert "the repair of a VM may need that much" in status.text
    assert "To review and delete its old OS disks" in status.text

    fill_thin_pool(lab, POOL_GIB, free_gib=36)
    assert "thin pool to at most 90%" in homelab("rebuild", "pve1", "--dry-run", **ONLY_PVE1).text
