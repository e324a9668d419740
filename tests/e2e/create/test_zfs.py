"""Scenarios on ZFS, the storage of pve2."""

from __future__ import annotations

import re

from pvelab.lab import Lab
from support.scenarios.harness import Homelab

ONLY_PVE2 = {"NODE_ENABLED_1": "0", "NODE_ENABLED_3": "0"}


def test_nearly_full_pool_is_reported_by_a_run_and_by_status(lab: Lab, homelab: Homelab) -> None:
    lab.reset("healthy")
    lab.fault("storage-full", node="pve2", storage="local-zfs")

    for run in (homelab(), homelab("status")):
        assert run.exit_code == 0, run.text
        assert "warning: storage local-zfs on pve2 has less than 8 GiB free" in run.err


def test_rebuild_over_ssh_reuses_the_image_that_was_imported_through_the_api(lab: Lab, homelab: Homelab) -> None:
    assert homelab(**ONLY_PVE2).exit_code == 0
    images = lab.shell("pve2", "pvesm list local")
    assert "local:import/" in images

    run = homelab("--via", "ssh", "--replace", "pve2", **ONLY_PVE2)

    assert run.exit_code == 0, run.text
    assert lab.shell("pve2", "pvesm list local") == images


def test_status_prints_one_working_command_for_the_old_disks_outside_snapshots(lab: Lab, homelab: Homelab) -> None:
    lab.reset("healthy")
    lab.shell("pve2", "pvesh create /nodes/pve2/qemu/101/snapshot --snapname before")
    for _ in range(2):
        assert homelab("--replace", "pve2").exit_code == 0

    status = homelab("status", "--details")

    assert len(re.findall(r"[KMG]iB\s+written", status.out)) == 2, status.out
    assert status.out.count("until these snapshots of the VM are deleted: before.") == 1
    (deletion,) = re.findall(r" (prune \S+)", status.out)
    assert "the snapshot before contains it" in homelab(*deletion.split(), "--yes").out
    assert [key for key in lab.snapshot()["vms"][101]["config"] if key.startswith("unused")] == ["unused0"]
