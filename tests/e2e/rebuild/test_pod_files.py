"""Scenarios in which pods mount single files and read-only directories from a VM that gets a new OS."""

from __future__ import annotations

import pytest

from pvelab.lab import Lab
from support.scenarios.harness import Homelab
from support.scenarios.long_waits import with_sparse_polling
from support.scenarios.one_agent import VMID, reset_to_one_agent
from support.scenarios.user_data import SERVER, hourly_job, succeeds, switch_off
from support.scenarios.workload_data import DATA, mount_in_pod, moved, read_files, write_files
from support.scenarios.world import NAME, ONLY_PVE3, change, ready_members

DATABASE = "/var/lib/app/app.db"
READ_ONLY = ("/etc/app.conf", "/var/lib/pages")
FILES = (DATABASE, "/etc/app.conf", "/var/lib/pages/index")


@pytest.mark.parametrize("is_running", [True, False], ids=["running", "crashed"])
def test_files_of_a_pod_that_is_younger_than_the_hourly_job_survive_a_rebuild_and_an_undo(
    lab: Lab, homelab: Homelab, is_running: bool
) -> None:
    reset_to_one_agent(lab)
    write_files(lab, FILES, "first")
    mount_in_pod(lab, (DATABASE,), (*READ_ONLY, "/etc/apt", "/etc/passwd"))
    if is_running:
        plan = succeeds(homelab, "plan", "rebuild", NAME)
        assert (f"/etc/app.conf, {DATABASE}, /var/lib/pages," in plan, "Not kept" in plan) == (True, False), plan
    else:
        switch_off(lab, "stop")

    text = succeeds(homelab, "--replace", NAME)

    assert (read_files(lab, FILES), moved(lab)) == ({"first"}, {DATABASE, "/var/lib/pages"})
    assert "not kept" not in text.lower(), text
    write_files(lab, FILES, "second")
    succeeds(homelab, "undo", NAME, "--yes")
    assert read_files(lab, FILES) == {"second"}


@pytest.mark.parametrize("is_running", [True, False], ids=["running", "crashed"])
def test_directory_takes_in_the_file_that_an_earlier_rebuild_has_moved(
    lab: Lab, homelab: Homelab, is_running: bool
) -> None:
    reset_to_one_agent(lab)
    write_files(lab, (DATABASE,), "first")
    mount_in_pod(lab, (DATABASE,), ())
    succeeds(homelab, "--replace", NAME)
    files = (DATABASE, f"{DATABASE}-wal")
    write_files(lab, files, "second")
    mount_in_pod(lab, ("/var/lib/app",), ())
    if not is_running:
        switch_off(lab, "stop")

    succeeds(homelab, "rebuild", NAME, "--yes")

    assert (read_files(lab, files), moved(lab)) == ({"second"}, {"/var/lib/app"})
    succeeds(homelab, "undo", NAME, "--yes")
    assert (read_files(lab, files), moved(lab)) == ({"second"}, {"/var/lib/app"})


def test_vm_whose_old_disk_cannot_be_read_gets_what_pods_read_from_the_copy_but_never_an_older_database(
    lab: Lab, homelab: Homelab
) -> None:
    reset_to_one_agent(lab)
    change(lab, VMID, protection="1")
    write_files(lab, FILES, "first")
    lab.fault("pod-data", machine=NAME, gib=1)
    lab.shell(NAME, "mkdir /var/lib/films; mv /var/lib/rancher/k3s/storage/pvc-*/data /var/lib/films; sync")
    mount_in_pod(lab, (), (*READ_ONLY, "/var/lib/films"))
    lab.wait_until(lambda: "Running" in lab.shell("k3s-server", "k3s kubectl get pod app"))
    hourly_job(lab)
    switch_off(lab, "stop")

    text = succeeds(homelab, "--replace", NAME)

    assert read_files(lab, FILES[1:]) == {"first"}
    assert "pods lack their files in /var/lib/films, which could not be kept" in text

    write_files(lab, (DATABASE,), "first")
    mount_in_pod(lab, (DATABASE,), ())
    switch_off(lab, "stop")
    old_os = lab.system_disk(VMID)

    run = homelab("rebuild", NAME, "--yes", **ONLY_PVE3)

    assert (lab.system_disk(VMID), f"host path {DATABASE}" in run.text) == (old_os, True), run.text


def test_read_only_directory_without_room_on_the_data_disk_refuses_no_repair(lab: Lab, homelab: Homelab) -> None:
    reset_to_one_agent(lab)
    write_files(lab, FILES[1:], "first")
    size_bytes = int(lab.shell(NAME, f"df -B1 --output=size {DATA}").split()[-1])
    lab.fault("pod-data", machine=NAME, gib=0.82 * size_bytes / 2**30)
    mount_in_pod(lab, (), READ_ONLY)
    switch_off(lab, "stop")

    succeeds(homelab, "--replace", NAME)

    assert (read_files(lab, FILES[1:]), moved(lab)) == ({"first"}, set())


@with_sparse_polling
@pytest.mark.parametrize("disks", [1, 2])
def test_only_server_with_a_broken_os_keeps_host_paths_that_no_hourly_job_has_seen(
    lab: Lab, homelab: Homelab, disks: int
) -> None:
    lab.reset("self-founded", servers=1, disks=disks)
    assert homelab().exit_code == 0
    files = (*FILES, "/etc/pihole/lists")
    write_files(lab, files, "first", SERVER)
    mount_in_pod(lab, (DATABASE, "/etc/pihole"), READ_ONLY, SERVER, SERVER)
    lab.wait_until(lambda: "Running" in lab.shell(SERVER, "k3s kubectl get pod app"))
    lab.shell(SERVER, "sync")
    lab.lasting_fault("broken-system", vm=SERVER)
    lab.power_off(100)

    run = homelab("rebuild", SERVER, "--yes")

    assert (run.exit_code, SERVER in ready_members(lab)) == (0, True), run.text
    assert read_files(lab, files, SERVER) == {"first"}
