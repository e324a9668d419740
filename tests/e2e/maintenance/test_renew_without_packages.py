"""A renewal that cannot install the packages of one VM does not take them from the other VMs."""

from __future__ import annotations

from pathlib import Path

import pytest

from pvelab.lab import Lab
from support.scenarios.harness import Homelab
from support.scenarios.long_waits import with_sparse_polling
from support.scenarios.world import NAME, system_disk, vm_on

pytestmark = with_sparse_polling

SCHEDULED = {"RENEW_AFTER_DAYS": "5", "RENEW_WINDOW": "00:00-24:00", "BACKUP_DIR": "off"}


def os_disks(lab: Lab) -> list[str]:
    return [system_disk(vm_on(lab, node)[1]) for node in ("pve1", "pve2", "pve3")]


@pytest.fixture
def old_disks(lab: Lab) -> list[str]:
    lab.reset("healthy")
    lab.fault("image-renewed", days=30)
    return os_disks(lab)


def test_lock_that_stays_rolls_the_vm_back_before_its_setup_script(
    lab: Lab, homelab: Homelab, old_disks: list[str], tmp_path: Path
) -> None:
    script = tmp_path / "setup.sh"
    script.write_text("#!/bin/sh\ntouch /var/lib/homelab/data/script-ran\n")
    lab.fault("apt-lock")

    run = homelab("renew", VM_SETUP_SCRIPT=str(script))

    assert (run.exit_code, "apt is locked by another process" in run.text) == (3, True), run.text
    assert os_disks(lab) == old_disks
    lab.wait_until(lambda: "system-id" in lab.shell(NAME, "ls /var/lib/homelab/data"))
    assert "script-ran" not in lab.shell(NAME, "ls /var/lib/homelab/data")


def test_missing_package_stops_renewals_until_a_run_has_installed_it(
    lab: Lab, homelab: Homelab, old_disks: list[str]
) -> None:
    run = homelab("renew", NAME, "pve2", CLOUD_PACKAGES="jqq")

    assert (run.exit_code, "is missing jqq" in run.text, "--node pve3" in run.text) == (3, True, True), run.text
    assert homelab("--cron", CLOUD_PACKAGES="jqq", **SCHEDULED).exit_code == 0
    assert os_disks(lab)[:2] == old_disks[:2]

    assert homelab("--node", "pve3", CLOUD_PACKAGES="jq").exit_code == 0
    assert "jq" in lab.shell(NAME, "apt-mark showmanual").split()
    assert homelab("--cron", CLOUD_PACKAGES="jq", **SCHEDULED).exit_code == 0
    assert os_disks(lab)[:2] != old_disks[:2]
