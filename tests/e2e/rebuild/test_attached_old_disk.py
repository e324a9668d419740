"""The user attaches an old OS disk again to fetch a file, and leaves it there."""

from __future__ import annotations

import json
import re

from pvelab.lab import Lab
from support.scenarios.harness import Homelab
from support.scenarios.world import NAME, ready_members, vm_on


def test_vm_with_an_old_os_disk_is_not_restarted_and_k3s_never_moves_to_that_os(lab: Lab, homelab: Homelab) -> None:
    lab.reset("healthy", datastore="sqlite")
    vmid, _ = vm_on(lab, "pve3")
    old_disk = lab.system_disk(vmid)
    assert homelab("--replace", NAME).exit_code == 0
    lab.shell("pve3", f"qm set {vmid} --scsi1 {old_disk}")
    own_disk, own_os = lab.system_disk(vmid), lab.shell(NAME, "cat /var/lib/homelab/system-id")
    before = lab.snapshot()

    for command in (("restart", NAME, "--yes"), ("undo", NAME, "--dry-run")):
        refused = homelab(*command)
        assert refused.exit_code != 0, refused.text
        assert f"qm set {vmid} --delete scsi1" in refused.text
    assert lab.snapshot() == before

    lab.power_off(vmid)
    repair = homelab(KEEP_OLD_DISK_DAYS="30")

    assert (lab.system_disk(vmid), vm_on(lab, "pve3")[1]["status"]) == (own_disk, "running"), repair.text
    assert repair.exit_code != 0
    assert "running from the old OS disk in scsi1" in repair.text
    assert lab.shell(NAME, "cat /var/lib/homelab/data/system-id") == own_os
    assert "old-os-disk-attached" in {
        finding["kind"] for finding in json.loads(homelab("plan", "--json").out)["health"]
    }

    lab.shell("pve3", re.findall(r"qm shutdown .*", repair.text)[0])
    cured = homelab("run", NAME)

    assert (cured.exit_code, NAME in ready_members(lab)) == (0, True), cured.text
    assert "scsi1" not in cured.text
