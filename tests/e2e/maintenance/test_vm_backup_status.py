"""Showing whether the VMs have backups, both at a glance and before apps are stopped."""

from __future__ import annotations

import json
import re
from typing import Any

import pytest

from pvelab.lab import Lab
from support.scenarios.harness import Homelab, over_api_and_ssh
from support.scenarios.world import NAME, limited_token

ALL = "k3s-vm-pve1, k3s-vm-pve2, k3s-vm-pve3"


def save(lab: Lab, node: str, vmid: int, hours_ago: int, storage: str = "local") -> None:
    lab.shell(node, f"vzdump {vmid} --storage {storage} --mode snapshot && sleep {hours_ago * 3600}")


def unwrapped(text: str) -> str:
    return " ".join(text.split())


def backups(homelab: Homelab, **settings: str) -> dict[str, Any]:
    return {node["node"]: node["backup"] for node in json.loads(homelab("status", "--json", **settings).out)["nodes"]}


@over_api_and_ssh
def test_status_has_the_age_of_each_backup_and_the_command_for_a_job(lab: Lab, homelab: Homelab, via: str) -> None:
    lab.reset("healthy")
    save(lab, "pve1", 100, hours_ago=2)
    save(lab, "pve1", 100, hours_ago=3)
    # Another host's VM 100 has the newest archive.
    lab.shell("pve1", "qm create 300 --name home-assistant; vzdump 300 --storage local; qm destroy 300")
    (foreign,) = re.findall(r"vzdump-qemu-300-\S+", lab.shell("pve1", "pvesm list local"))
    lab.shell("pve1", f"cd /var/lib/vz/dump && mv {foreign} {foreign.replace('-300-', '-100-')}")
    lab.shell("pve1", "pvesh create /cluster/backup --id nightly --vmid 100 --storage local --schedule daily")
    lab.shell("pve1", "pvesm add dir nas --path /mnt/nas --content backup --shared 1")

    run = homelab("status", "--details", "--via", via)

    assert run.exit_code == 0, run.text
    assert "Latest VM backups: 3h ago on local for k3s-vm-pve1; none for k3s-vm-pve2, k3s-vm-pve3." in run.out
    told = re.search(r"covers\s+k3s-vm-pve2,\s+k3s-vm-pve3.\n.*\n +(pvesh .*)", run.out)
    assert told
    first, second, third = backups(homelab).values()
    assert (first["exists"], first["jobs"], first["command"]) == (True, ["nightly"], None)
    assert first["volume"].startswith("local:backup/vzdump-qemu-100-")
    unknown = dict.fromkeys(("saved_at", "volume", "host", "doubt"))
    assert second == {"exists": False, **unknown, "jobs": [], "command": told[1]}
    for line in (told[1], third["command"]):  # their disks are on different storages, which take the fleecing disks
        lab.shell("pve2", line)
    assert "backup job" not in homelab("status", "--details", "--via", via).out


def test_job_counts_only_for_the_vms_that_it_saves(lab: Lab, homelab: Homelab) -> None:
    lab.reset("healthy")
    lab.shell("pve1", "pvesh create /pools --poolid home && pvesh set /pools/home --vms 102")
    jobs = {"off": "--all 1 --enabled 0", "most": "--all 1 --exclude 101,102", "there": "--all 1 --node pve2"}
    for name, options in {**jobs, "pool": "--pool home"}.items():
        lab.shell("pve1", f"pvesh create /cluster/backup --id {name} --schedule daily {options}")

    assert [backup["jobs"] for backup in backups(homelab).values()] == [["most"], ["there"], ["pool"]]


def test_backups_that_the_token_may_not_see_are_unknown_and_not_missing(lab: Lab, homelab: Homelab) -> None:
    lab.reset("healthy")
    token = limited_token(lab, without="/storage/local")
    save(lab, "pve1", 100, hours_ago=0)

    run = homelab("status", "--details", API_TOKEN=token)

    assert (
        f"unknown (the API token may lack the privileges to list all backups (--via ssh lists them all)) for {ALL}"
        in unwrapped(run.out)
    )
    assert [backup["exists"] for backup in backups(homelab, API_TOKEN=token).values()] == [None] * 3


def test_backups_on_a_storage_that_is_unavailable_are_unknown_and_not_missing(lab: Lab, homelab: Homelab) -> None:
    lab.reset("healthy")
    lab.shell("pve1", "pvesm add dir nas --path /mnt/nas --content backup --shared 1")
    save(lab, "pve1", 100, hours_ago=2)
    assert "--vmid 100 --storage nas " in backups(homelab)["pve1"]["command"]
    lab.fault("storage-offline", storage="nas")

    run = homelab("status", "--details")

    away = "(the storage nas cannot be read)"
    assert (
        f"2h ago on local, or later {away} for k3s-vm-pve1; unknown {away} for k3s-vm-pve2, k3s-vm-pve3"
        in unwrapped(run.out)
    )
    assert (
        "VM k3s-vm-pve3 (vmid=102) on pve3, running; its backups cannot be read" in homelab("destroy", "--dry-run").out
    )


def test_jobs_that_cannot_be_read_are_unknown_and_not_missing(lab: Lab, homelab: Homelab) -> None:
    lab.reset("healthy")
    lab.fault("on", do="error", method="GET", path="/cluster/backup", times=9)

    run = homelab("status", "--details")

    assert (run.exit_code, "No Proxmox backup job" in run.out) == (0, False), run.text
    assert "it is unknown whether one covers the VMs" in run.out


def test_backup_of_an_earlier_vm_with_the_same_vmid_does_not_count(lab: Lab, homelab: Homelab) -> None:
    lab.reset("healthy")
    save(lab, "pve3", 102, hours_ago=1)
    lab.shell("pve3", f"qm stop 102 && qm destroy 102 && qm create 102 --name {NAME} --memory 512")

    assert backups(homelab)["pve3"]["exists"] is False


@pytest.mark.parametrize(
    ("words", "said"),
    [
        (
            ("plan", "renew", "pve3"),
            r"down until their VM is back.*\nRollback  .* undo NAME` restores the old OS\.\n"
            "VM backups   ",
        ),
        (
            ("plan", "upgrade"),
            r"Workloads keep running .*\nRollback  .* A backup is taken first, .*\n.* none for .*k3s-vm-pve2;",
        ),
        (("data-disk", "pve3"), r"down for about a minute.*\nRollback  .* OS disk\.\nVM backups   "),
    ],
    ids=["renew", "upgrade", "data-disk"],
)
def test_downtime_rollback_and_backups_are_announced_before_apps_are_stopped(
    lab: Lab, homelab: Homelab, words: tuple[str, ...], said: str
) -> None:
    lab.reset("healthy", disks=1)
    save(lab, "pve3", 102, hours_ago=2)

    run = homelab(*words)

    assert run.exit_code == 0, run.text
    assert len(re.findall(rf"{said} 2h ago on local for {NAME}\n", run.out)) == 1, run.text


def test_plain_run_asks_for_no_backups(lab: Lab, homelab: Homelab) -> None:
    lab.reset("healthy")
    homelab()
    lab.requests.clear()

    assert homelab().exit_code == 0

    assert [one.what for one in lab.requests if re.search("backup|/content|vzdump", one.what)] == []


def test_job_that_stops_saving_is_notified_once_and_changes_no_exit_code(lab: Lab, homelab: Homelab) -> None:
    lab.reset("healthy")
    lab.shell("pve1", "pvesh create /cluster/backup --vmid 102 --storage local --schedule 'mon..sun 01:00'")
    first = homelab("--cron")
    save(lab, "pve3", 102, hours_ago=72)
    lab.shell("pve3", f"qm set 102 --scsi20 {lab.snapshot()['vms'][102]['config']['scsi20']},backup=0")

    runs = [first, homelab("--cron"), homelab("--cron"), homelab("status", "--via", "ssh")]

    told = [(run.exit_code, f"backup of {NAME} is overdue" in run.text) for run in runs]
    assert told == [(0, False), (0, True), (0, False), (0, True)]
    assert f"Backups exclude the volumes of {NAME} (backup=0)." in homelab("status", "--details").out
