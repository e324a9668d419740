"""A member's file system is full while its Node is Ready."""

from __future__ import annotations

import re

import pytest

from pvelab.lab import Action, Lab
from support.scenarios.harness import Homelab, over_api_and_ssh
from support.scenarios.world import NAME, ONLY_PVE3, asked, vm_on, work_on

TITLE = f"VM {NAME} (vmid=102)"
GIB = 1 << 30


@pytest.fixture(autouse=True)
def healthy(lab: Lab) -> None:
    lab.reset("healthy")


def fill_data_disk(lab: Lab, left: int) -> None:
    lab.fault("data-disk-full", volume=vm_on(lab, "pve3")[1]["config"]["scsi20"].partition(",")[0], left=left)


@over_api_and_ssh
def test_both_disks_are_reported_without_a_login(lab: Lab, homelab: Homelab, via: str) -> None:
    lab.fault("guest-disk-full", machine=NAME)

    run = homelab("--via", via)

    assert run.exit_code == 3, run.text
    assert f"the OS disk of {TITLE} is full" in run.err
    assert f"the data disk of {TITLE} is full" in run.err
    assert re.findall(r"qm resize 102 (\w+)", run.err) == ["scsi0"]
    assert "set VM_DISK_SIZE_3=" in run.err
    assert (work_on(lab), [one for one in lab.requests if one.node == NAME]) == ([], [])


def test_only_disk_of_a_vm_from_an_earlier_script_is_reported_once(lab: Lab, homelab: Homelab) -> None:
    lab.reset("earlier-script")
    lab.fault("guest-disk-full", machine=NAME)

    run = homelab(**ONLY_PVE3)

    assert re.findall(r"error: the (.*) of .*, and (.*)", run.err) == [("OS disk", "k3s is evicting pods")]


def test_data_disk_grows_as_the_fix_says(lab: Lab, homelab: Homelab) -> None:
    fill_data_disk(lab, GIB // 10)

    told = re.search(r"set VM_DISK_SIZE_3=(\w+) .*\s+.* (run \S+)", homelab().err)

    assert told
    for run in (homelab(*told[2].split(), "--yes", VM_DISK_SIZE_3=told[1]), homelab(VM_DISK_SIZE_3=told[1])):
        assert (run.exit_code, "disk of VM" in run.text) == (0, False), run.text


def test_file_system_follows_a_disk_that_was_enlarged_in_proxmox(lab: Lab, homelab: Homelab) -> None:
    fill_data_disk(lab, GIB // 10)
    lab.shell("pve3", "qm resize 102 scsi20 +10G")
    assert "size of the file system" in homelab("plan").text

    runs = [homelab(), homelab()]

    assert [(run.exit_code, "was grown" in run.text) for run in runs] == [(0, True), (0, False)], runs[0].text
    assert int(lab.shell(NAME, "df -B1 --output=avail /var/lib/homelab/data").split()[-1]) > 9 * GIB


def test_file_system_with_more_reserved_blocks_is_grown_only_once(lab: Lab, homelab: Homelab) -> None:
    def shrink(body: bytes) -> bytes:
        return re.sub(rb'("total-bytes": ?)(\d+)', lambda size: b"%s%d" % (size[1], int(size[2]) * 4 // 5), body)

    lab.on_request(lambda arrival: Action("altered", alter=shrink) if "get-fsinfo" in asked(arrival) else None)

    assert ["was grown" in homelab(**ONLY_PVE3).text for _ in range(2)] == [True, False]


def test_scheduled_runs_warn_once_while_it_fills_and_again_when_it_is_full(lab: Lab, homelab: Homelab) -> None:
    runs = []
    for tenths in (20, 9, 7, 2):
        fill_data_disk(lab, tenths * GIB // 10)
        runs.append(homelab("--cron"))

    told = [(run.exit_code, re.findall(r"data disk of .*? is ([a-z ]+):", run.err)) for run in runs]
    assert told == [(0, []), (0, ["nearly full"]), (0, []), (3, ["full"])]


def test_node_condition_is_used_when_the_guest_agent_is_unavailable(lab: Lab, homelab: Homelab) -> None:
    lab.shell("pve3", "qm set 102 --agent 0")
    lab.shell("k3s-server", f"kubectl taint node {NAME} node.kubernetes.io/disk-pressure:NoSchedule")

    run = homelab()

    assert run.exit_code == 3, run.text
    assert f"the data disk of {TITLE} is full: the k3s node reports DiskPressure" in run.err


def test_guest_agent_is_asked_once_for_each_vm(lab: Lab, homelab: Homelab) -> None:
    """It is also asked for the result of the hourly scan, but only if that was not fetched recently."""
    assert homelab().exit_code == 0
    assert sum("/agent/file-read" in request.what for request in lab.requests) == 3
    earlier = len(lab.requests)

    assert homelab().exit_code == 0
    assert sum("/agent/" in request.what for request in lab.requests[earlier:]) == 3
