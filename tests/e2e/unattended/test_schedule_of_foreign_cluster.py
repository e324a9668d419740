"""A schedule on a host, for a cluster that differs from those that homelab builds."""

import tarfile
from pathlib import Path

import pytest

from support.scenarios.world import address, ready_members

NAMES = ("kube-1", "kube-2", "kube-3")


def trust_host_keys(lab):
    with Path(lab.env["SSH_KNOWN_HOSTS"]).open("a") as file:
        for name in NAMES:
            key = lab.shell(name, "cat /etc/ssh/ssh_host_ed25519_key.pub").strip()
            file.write(f"[{address(lab, name)}]:{lab.env['VM_SSH_PORT']} {key}\n")


def test_schedule_logs_in_to_vms_without_guest_agents_and_its_key_is_no_change_of_the_owner(lab, quick_start):
    lab.reset("template-clones", agent=0)
    trust_host_keys(lab)
    home = quick_start(None, "")
    home.env.unlink()
    home.adopt(K3S_EXISTING_NODE_IP=address(lab, "kube-1"))
    lab.shell("kube-3", "echo 'ssh-ed25519 AAAA lodger' >> /home/ansible/.ssh/authorized_keys")

    home.schedule("pve1")

    with tarfile.open(max(home.machines["pve1"].folder.rglob("homelab-*.tar.gz"))) as archive:
        assert {part for path in archive.getnames() for part in path.split("/")} >= set(NAMES)
    preview = home.must("rebuild", "kube-2", "kube-3", "--dry-run").text
    assert ("ops/.ssh/authorized_keys" in preview, "ansible/.ssh/authorized_keys" in preview) == (False, True), preview


@pytest.mark.parametrize("is_in_env", [True, False])
def test_server_keeps_the_host_key_that_the_schedule_knows_after_a_change_of_its_hosts_dns(lab, quick_start, is_in_env):
    lab.reset("template-clones")
    trust_host_keys(lab)
    home = quick_start(None, "", VM_NAME_1="kube-1", VM_NAME_2="kube-2", VM_NAME_3="kube-3", CLOUD_USER="ops")
    home.set(K3S_EXISTING_NODE_IP=address(lab, "kube-1"))
    if not is_in_env:
        lines = home.env.read_text().splitlines(keepends=True)
        home.env.write_text("".join(line for line in lines if "_1=" not in line))
    home.schedule("pve2")
    read_state = "cat /etc/ssh/ssh_host_ed25519_key.pub; ls /var/lib/cloud/instances"
    key, *instances = lab.shell("kube-1", read_state).splitlines()

    lab.shell("pve1", "echo 'nameserver 10.255.255.53' >> /etc/resolv.conf")
    lab.shell("pve1", "qm shutdown 101; qm set 101 --delete nameserver; qm start 101; sleep 60")

    key_now, *instances_now = lab.shell("kube-1", read_state).splitlines()
    assert (key_now, len(instances_now)) == (key, len(instances) + 1)


def test_cluster_with_an_external_database_gets_its_schedule_without_a_backup(lab, quick_start):
    lab.reset("healthy", datastore="mysql")
    home = quick_start(None, "pve1")

    home.crash("pve3")
    home.tick(8)

    assert "k3s-vm-pve3" in ready_members(lab)
    assert not list(home.machines["pve1"].folder.rglob("homelab-*.tar.gz"))
