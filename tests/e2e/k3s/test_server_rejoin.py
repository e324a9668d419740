"""A server joins again after it has lost its etcd data, or has missed an upgrade."""

from pvelab.lab import Lab
from support.scenarios.harness import Homelab
from support.scenarios.long_waits import with_sparse_polling
from support.scenarios.releases import NEXT_MINOR, NEXT_RELEASE
from support.scenarios.world import k3s, ready_members, until_not_ready

SERVER = "k3s-vm-pve3"


@with_sparse_polling
def test_server_rejoins_and_keeps_its_data_directory(lab: Lab, homelab: Homelab) -> None:
    lab.reset("self-founded")
    lab.shell(SERVER, "systemctl stop k3s; mkdir -p /srv; mv /var/lib/rancher/k3s /srv/k3s")
    lab.shell(SERVER, "rm /srv/k3s/server/node-token /srv/k3s/server/agent-token")  # links into the old directory
    lab.shell(SERVER, "echo 'data-dir: /srv/k3s' >> /etc/rancher/k3s/config.yaml")
    lab.shell(SERVER, "rm -rf /srv/k3s/server/db/etcd/member")
    until_not_ready(lab, SERVER)

    run = homelab("run", SERVER)

    assert (run.exit_code, SERVER in ready_members(lab)) == (0, True), run.text
    assert "db.before-" in lab.shell(SERVER, "ls /srv/k3s/server")
    assert "data-dir: /srv/k3s" in lab.shell(SERVER, "cat /etc/rancher/k3s/config.yaml")


@with_sparse_polling
def test_first_server_that_has_started_an_empty_cluster_returns_to_the_majority(lab: Lab, homelab: Homelab) -> None:
    first = "k3s-vm-pve1"
    lab.reset("self-founded")
    assert homelab().exit_code == 0
    lab.shell(first, "systemctl stop k3s; rm -rf /var/lib/rancher/k3s/server; systemctl start --no-block k3s")
    lab.wait_until(lambda: "NotReady" in lab.shell(SERVER, "k3s kubectl get nodes"))
    lab.wait_until(lambda: " Ready" in lab.shell(first, "k3s kubectl get nodes || true"))

    run = homelab()

    assert (run.exit_code, "forget-cluster" in run.text) == (0, False), run.text
    assert lab.shell(SERVER, "k3s kubectl get nodes").split().count("Ready") == 3
    assert "db.before-" in lab.shell(first, "ls /var/lib/rancher/k3s/server"), run.text


@with_sparse_polling
def test_server_that_was_out_of_the_cluster_during_an_upgrade_of_etcd_gets_the_new_release(
    lab: Lab, homelab: Homelab
) -> None:
    lab.reset("self-founded")
    lab.shell(SERVER, "systemctl disable --now k3s")
    lab.shell("k3s-vm-pve1", f"kubectl delete node {SERVER}")
    assert homelab("upgrade", "--to", NEXT_MINOR, "--yes").exit_code == 0

    run = homelab("run", SERVER)

    assert (run.exit_code, SERVER in ready_members(lab)) == (0, True), run.text
    assert k3s(lab)["nodes"][SERVER]["version"] == NEXT_RELEASE
