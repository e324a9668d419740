"""Checks that connecting to a VM changes nothing, and that only `ensure_mounted` mounts its data disk."""

import os

import pytest

from homelab import config
from homelab.context import opened
from homelab.main import Managers
from homelab.report import Report
from homelab.settings import Via

VM = "k3s-vm-pve3"


@pytest.fixture
def context(lab, shared_clock, tmp_path, monkeypatch):
    lab.reset("healthy")
    for name in list(os.environ):
        monkeypatch.delenv(name)
    monkeypatch.setenv("HOME", str(tmp_path))
    settings = config.load(lab.write_env(tmp_path / "lab.env"), Via.API)
    with opened(settings, Via.API, Report(), shared_clock) as context:
        yield context


def test_connect_leaves_a_late_data_disk_unmounted_and_ensure_mounted_mounts_it(lab, context):
    vm = Managers.create(context).health.observe().nodes[-1].found
    disk = vm.config.values["scsi20"]
    lab.shell("pve3", f"qm stop {vm.vmid}; qm set {vm.vmid} --delete scsi20; qm start {vm.vmid}; sleep 60")
    lab.wait_until(lambda: "Dependency failed for k3s" in lab.shell(VM, "journalctl -o cat"), timeout_s=600)
    lab.shell("pve3", f"qm set {vm.vmid} --scsi20 {disk}")
    managers = Managers.create(context)
    node = managers.health.observe().nodes[-1]
    stored = {path: path.read_bytes() for path in context.folder.glob("*.json")}
    writes = lab.writes

    shell = managers.k3s.guests.connect(node.config, node.found)

    assert shell.run(["hostname"]).stdout.strip() == VM
    assert lab.shell(VM, "ls /var/lib/rancher") == ""
    assert lab.writes == writes
    assert {path: path.read_bytes() for path in context.folder.glob("*.json")} == stored

    managers.k3s.data_disks.ensure_mounted(node.config, node.found)

    assert lab.shell(VM, "ls /var/lib/rancher").split() == ["k3s"]
