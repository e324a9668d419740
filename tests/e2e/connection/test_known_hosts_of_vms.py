"""A single-disk DHCP server without a guest agent, whose host key is only in known_hosts."""

from __future__ import annotations

from pathlib import Path

from pvelab.lab import Lab
from support.scenarios.harness import Homelab
from support.scenarios.world import system_disk

NAME = "k3s-vm-pve1"


def test_stopped_server_is_verified_by_its_known_key_and_can_be_rolled_back(lab: Lab, homelab: Homelab) -> None:
    lab.reset("self-founded", servers=1, disks=1)
    lab.fault("agent-missing")
    old_disk = system_disk(lab.snapshot()["vms"][100])
    lab.power_off(100)

    start = homelab("--node", "pve1")
    rebuild = homelab("--node", "pve1", "--replace", "pve1")
    undo = homelab("undo", NAME, "--yes")

    assert (start.exit_code, "cannot determine its address" in start.text) == (0, False), start.text
    assert (rebuild.exit_code, undo.exit_code) == (0, 0), rebuild.text + undo.text
    assert system_disk(lab.snapshot()["vms"][100]) == old_disk


def test_outdated_key_in_known_hosts_is_not_accepted(lab: Lab, homelab: Homelab) -> None:
    lab.reset("self-founded", servers=1, disks=1)
    lab.fault("agent-missing")
    own, other = (lab.shell(vm, "cat /etc/ssh/ssh_host_ed25519_key.pub").split()[1] for vm in (NAME, "k3s-vm-pve2"))
    known_hosts = Path(lab.env["SSH_KNOWN_HOSTS"])
    known_hosts.write_text(known_hosts.read_text().replace(own, other))

    run = homelab("ssh", "pve1", "hostname")

    assert (run.exit_code, run.out) == (1, "")
    assert "does not know the SSH host key of the VM yet" in run.err
