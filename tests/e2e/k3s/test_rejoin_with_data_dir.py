"""A server that keeps its k3s data outside the default directory loses its etcd data."""

from pvelab.lab import Lab
from support.scenarios.harness import Homelab
from support.scenarios.long_waits import with_sparse_polling
from support.scenarios.world import ready_members, until_not_ready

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
