"""k3s starts from its data disk, and does not start while that disk is missing."""

from __future__ import annotations

import pytest

from pvelab.lab import Lab
from support.scenarios.harness import Homelab
from support.scenarios.world import NAME, ONLY_PVE3, ready_members, uuids, vm_on

SERVER = "k3s-vm-pve1"
VMS = {SERVER, "k3s-vm-pve2", NAME}


def boot_without_data_disk(lab: Lab, node: str) -> str:
    """Boot without the data disk until systemd gives up on it. Return the command that attaches it again."""
    vmid, vm = vm_on(lab, node)
    lab.shell(node, f"qm stop {vmid}; qm set {vmid} --delete scsi20; qm start {vmid}; sleep 60")
    name = vm["config"]["name"]
    lab.wait_until(lambda: "Dependency failed for k3s" in lab.shell(name, "journalctl -o cat"), timeout_s=600)
    return f"qm set {vmid} --scsi20 {vm['config']['scsi20']}"


def test_k3s_starts_without_warnings_and_a_rebuild_preserves_the_files_that_its_unit_references(
    lab: Lab, homelab: Homelab
) -> None:
    assert homelab(**ONLY_PVE3).exit_code == 0
    assert "EnvironmentFile=-/etc/default/%N" in lab.shell(NAME, "systemctl cat k3s-agent")
    drop_in = "/etc/systemd/system/k3s-agent.service.d/mine.conf"
    lab.shell(NAME, "mkdir -p /etc/k3s; echo mine > /etc/k3s/kubelet.yaml")
    lab.shell(NAME, f"printf \"[Service]\\nEnvironment='CONFIG=/etc/k3s/kubelet.yaml'\\n\" > {drop_in}")
    lab.shell(NAME, "mkdir -p /etc/default; echo GOGC=50 > /etc/default/k3s-agent")
    lab.shell(NAME, "systemctl daemon-reload; systemctl restart k3s-agent")

    assert "tar:" not in lab.shell(NAME, "journalctl -u k3s-agent -o cat")
    assert homelab("--replace", NAME, **ONLY_PVE3).exit_code == 0
    assert lab.shell(NAME, "cat /etc/default/k3s-agent /etc/k3s/kubelet.yaml") == "GOGC=50\nmine\n"


@pytest.mark.parametrize("node", ["pve1", "pve3"], ids=["only-server", "agent"])
def test_scheduled_run_starts_k3s_whose_data_disk_came_late(lab: Lab, homelab: Homelab, node: str) -> None:
    lab.reset("self-founded", servers=1)
    before = uuids(lab)
    lab.shell(node, boot_without_data_disk(lab, node))

    run = homelab("--cron", BACKUP_DIR="off")

    assert (run.exit_code, ready_members(lab), uuids(lab)) == (0, VMS, before), run.text
    assert f"k3s-vm-{node} is running k3s again; k3s had not started at boot" in run.text


def test_every_command_reports_the_missing_data_disk_of_a_server_and_none_runs_k3s_there(
    lab: Lab, homelab: Homelab
) -> None:
    lab.reset("self-founded", servers=1)
    boot_without_data_disk(lab, "pve1")

    reads = [homelab("status"), homelab("doctor"), homelab("kubeconfig")]
    run = homelab()

    for read in reads:
        assert "its data disk is not mounted" in " ".join(read.text.split())
    assert "its data disk is detached" in run.text
    assert not any("not to an agent" in result.text for result in (*reads, run))
    assert lab.shell(SERVER, "ls /var/lib/rancher") == ""
    assert "Preparing data dir" in lab.shell(SERVER, "k3s kubectl get nodes 2>&1 || true")
    assert int(lab.shell(SERVER, "du -sxB1 /var/lib/rancher").split()[0]) >= 167_000_000
