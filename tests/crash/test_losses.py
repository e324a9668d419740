"""Some of the losses that `scripts/bench --disasters` tries, and how their answers are judged."""

import pytest

from crash import default_homes, losses
from crash.loss_rows import ROWS
from crash.ways_back import Offers


def test_every_answer_leads_to_the_proxmox_backup_of_a_deleted_only_server() -> None:
    (row,) = (row for row in ROWS if str(row) == "only-server-deleted+homelab+proxmox")

    result = losses.play(row)

    assert not result.problems, "\n".join([*result.problems, *result.transcript])


def test_replica_fits_a_smaller_host_and_starts_again_when_that_host_reboots_alone() -> None:
    (row,) = (row for row in ROWS if str(row) == "fixed-size-only-server-host-dead+replica")

    result = losses.play(row, interval_minutes=15)

    assert not result.problems, "\n".join([*result.problems, *result.transcript])
    assert "pve2 keeps 2048 MiB" in result.aftermath


@pytest.mark.parametrize(
    "name",
    [
        "only-server-drive-inactive+homelab+proxmox",
        "only-server-drive-recreated+homelab",
        "1-of-3-drive-inactive+proxmox+replica",
    ],
)
def test_vm_comes_back_from_a_dead_drive_with_its_vmid_and_no_disk_is_deleted(name: str) -> None:
    (row,) = (row for row in ROWS if str(row) == name)

    result = losses.play(row)

    assert not result.problems, "\n".join([*result.problems, *result.transcript])


def test_files_outlast_the_only_hosts_boot_drive_on_its_second_drive_although_the_owner_has_set_up_nothing() -> None:
    (row,) = (row for row in default_homes.ROWS if str(row) == "ssd-and-hdd-dead-boot-drive-pve1")

    result = default_homes.play(row)

    assert not result.problems, "\n".join([*result.problems, *result.transcript])
    assert result.source == "bulk on pve1"


@pytest.mark.parametrize(
    ("offers", "verdict"),
    [
        (Offers("replica", "replica", "replica", "replica"), "RIGHT"),
        (Offers("replica", "replica", "replica", "(status)"), "SAFE"),
        (Offers("(status)", "replica", "replica", "replica"), "WRONG"),
        (Offers("replica", "replica", "empty-vm", "replica"), "WRONG"),
        (Offers("replica", "replica", "replica", "no alert"), "WRONG"),
    ],
)
def test_answers_are_wrong_unless_status_has_the_right_way_and_the_others_lead_there(
    offers: Offers, verdict: str
) -> None:
    assert offers.judge("replica") == verdict
