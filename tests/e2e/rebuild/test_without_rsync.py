"""VMs whose image lacks rsync and cron, as Debian's does. test_on_real_linux.py has the rebuild that keeps /home."""

from __future__ import annotations

import re

from pvelab.lab import Lab
from support.scenarios.harness import Homelab
from support.scenarios.user_data import HOME, hourly_job, read, succeeds, switch_off, write
from support.scenarios.world import NAME, ONLY_PVE3, change, ready_members, vm_on

COPY = "/var/lib/homelab/data/belongings"


def test_vm_of_an_earlier_version_gets_both_without_a_restart(lab: Lab, homelab: Homelab) -> None:
    lab.reset("healthy", datastore="sqlite", without="pve1+pve2")
    vmid, vm = vm_on(lab, "pve3")
    change(lab, vmid, description=re.sub(r"hourly job \d+", "hourly job 3", vm["config"]["description"]))
    lab.shell(NAME, f"systemctl disable --now cron; rm -rf /usr/bin/rsync /usr/bin/crontab {COPY}/home")
    lab.shell(NAME, "sed -i '/^Package: cron$/d' /var/lib/dpkg/status")
    write(lab, "notes", "mine")
    started_as = lab.shell(NAME, "systemctl show -p InvocationID k3s-agent")

    succeeds(homelab, "--cron")

    assert read(lab, f"{COPY}{HOME}/notes") == "mine"
    assert lab.shell(NAME, "systemctl is-active cron") == "active\n"
    assert lab.shell(NAME, "systemctl show -p InvocationID k3s-agent") == started_as
    installs = [one.what for one in lab.requests if "install rsync cron" in one.what]
    assert installs and all("--no-install-recommends" in line for line in installs), "cron recommends a mail server"


def test_rebuild_that_cannot_get_rsync_repairs_the_vm_and_keeps_the_copy_of_home(lab: Lab, homelab: Homelab) -> None:
    lab.reset("healthy", datastore="sqlite", without="pve1+pve2")
    write(lab, "notes", "mine")
    hourly_job(lab)
    switch_off(lab, "stop")
    lab.fault("lean-image")
    lab.fault("no-internet", machine=NAME)

    run = homelab(K3S_AIRGAP_IMAGES="1", **ONLY_PVE3)

    assert NAME in ready_members(lab), run.text
    assert "cannot install rsync: Failed to fetch" in run.text
    assert "the limit is" not in run.text
    kept = re.search(r"/home was not restored, and its copy is kept in (\S+Z)", " ".join(run.text.split()))
    assert kept, run.text
    assert read(lab, f"{kept[1]}/ubuntu/notes") == "mine"
    assert lab.shell(NAME, f"ls {COPY}").split().count("home") == 0, "the hourly job would replace it"


def test_old_os_that_had_no_rsync_is_named_as_the_cause(lab: Lab, homelab: Homelab) -> None:
    lab.reset("healthy", datastore="sqlite", without="pve1+pve2")
    lab.shell(NAME, f"rm -r /usr/bin/rsync {COPY}/home")
    hourly_job(lab)
    switch_off(lab, "stop")

    told = succeeds(homelab)

    assert re.search(r"files in /home that could not be copied \(.*rsync: not found\)", told), told
    assert "the limit is" not in told
