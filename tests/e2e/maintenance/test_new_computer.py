"""A computer without a journal, host keys or kubeconfig assumes nothing, and can still repair the cluster."""

from support.scenarios.interruptions import killed
from support.scenarios.long_waits import with_sparse_polling
from support.scenarios.new_computer import forget_everything
from support.scenarios.world import address, k3s, trusting, voters

pytestmark = with_sparse_polling

FIRST, SECOND, THIRD = SERVERS = ("k3s-vm-pve1", "k3s-vm-pve2", "k3s-vm-pve3")


def wait(lab, clock, seconds):
    for _ in range(seconds // 10):
        clock.advance(10)
        lab.look(lambda _: None)


def test_cordon_of_a_killed_rebuild_is_lifted_from_another_computer_and_the_owners_is_not(lab, homelab, shared_clock):
    lab.reset("self-founded")
    lab.shell(FIRST, f"k3s kubectl cordon {SECOND}")
    with killed("POST", "/nodes/pve3/qemu/102/status/shutdown"):
        homelab("rebuild", THIRD, "--yes")
    forget_everything(homelab)

    homelab()
    assert k3s(lab)["nodes"][THIRD]["unschedulable"], "the first computer still has the lock"
    shared_clock.advance(7200)
    run = homelab()

    assert run.exit_code == 0, run.text
    assert [name for name, node in k3s(lab)["nodes"].items() if node["unschedulable"]] == [SECOND]
    assert "homelab/cordoned" not in lab.shell(FIRST, "k3s kubectl get nodes -o json")


def test_servers_keep_their_data_if_the_listed_one_has_started_an_empty_cluster(lab, homelab, shared_clock):
    lab.reset("self-founded")
    lab.shell(FIRST, "systemctl stop k3s; rm -rf /var/lib/rancher/k3s/server/db/etcd; systemctl start --no-block k3s")
    wait(lab, shared_clock, 120)
    uid = lab.shell(SECOND, "k3s kubectl get namespace kube-system -o jsonpath={.metadata.uid}")
    good_server = address(lab, SECOND)
    lab.power_off(102)
    wait(lab, shared_clock, 300)

    refused = homelab("--cron")
    assert "may have started an empty one" in refused.text
    wait(lab, shared_clock, 120)
    trusting(homelab.home)
    repaired = homelab(K3S_EXISTING_NODE_IP=good_server, SSH_KNOWN_HOSTS=None)

    assert (refused.exit_code, repaired.exit_code) == (3, 0), repaired.text
    assert lab.shell(FIRST, "k3s kubectl get namespace kube-system -o jsonpath={.metadata.uid}") == uid
    assert voters(lab) == list(SERVERS)
