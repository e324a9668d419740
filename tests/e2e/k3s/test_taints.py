"""K3S_TAINTS_n on new, running, rebuilt and restored nodes."""

from support.scenarios.long_waits import with_sparse_polling
from support.scenarios.saved_home import FIRST, SavedHome
from support.scenarios.taints import taints_of
from support.scenarios.world import ALL_MEMBERS, ONLY_PVE3, ready_members

NAME = "k3s-vm-pve3"
GPU = "gpu=true:NoSchedule"
ALL_TAINTED = {f"K3S_TAINTS_{number}": GPU for number in (1, 2, 3)}


def test_new_nodes_register_with_their_taints_once_and_a_fully_tainted_cluster_gets_a_warning(lab, homelab):
    lab.reset("bare")
    slow = "slow:PreferNoSchedule"
    keys = ALL_TAINTED | {"K3S_TAINTS_3": f"{GPU},{slow}", "K3S_SERVER_ARGS": f"--node-taint {slow}"}

    run = homelab("create-cluster", K3S_EXISTING_NODE_IP=None, **keys)

    assert run.exit_code == 0, run.text
    assert "K3S_TAINTS_3 leaves no node for your apps" in run.err
    assert "now has the taints" not in run.text
    for name in (FIRST, NAME):
        assert taints_of(lab, name, FIRST) == {GPU, slow}
        assert lab.shell(FIRST, f"kubectl get node {name} -o json").count(slow) == 1
        assert "taints" not in lab.shell(name, "ls /etc/rancher/k3s/config.yaml.d")


def test_taint_that_the_unit_sets_is_not_given_twice(lab, homelab):
    lab.reset("fresh")
    assert homelab(K3S_EXISTING_NODE_IP=None, **ONLY_PVE3).exit_code == 0
    directory = "/etc/systemd/system/k3s-agent.service.d"
    unit = f"[Service]\nExecStart=\nExecStart=/usr/local/bin/k3s agent --node-taint {GPU}"
    lab.shell(NAME, f"mkdir -p {directory}; echo '{unit}' > {directory}/mine.conf")

    run = homelab(K3S_TAINTS_3=GPU, K3S_ROLE_3="agent", **ONLY_PVE3)

    assert (run.exit_code, taints_of(lab, NAME)) == (0, {GPU}), run.text
    assert lab.shell(next(iter(lab.k3s_servers)), f"kubectl get node {NAME} -o json").count(GPU) == 1


def test_running_node_is_tainted_only_with_approval_and_keeps_the_taint_in_a_rebuild(lab, homelab):
    lab.reset("healthy")
    for words in ((), ("--cron",)):
        run = homelab(*words, K3S_TAINTS_3=GPU)
        assert (run.exit_code, taints_of(lab, NAME)) == (0, set())
        assert "K3S_TAINTS_3 is not applied" in run.text

    assert homelab("--yes", K3S_TAINTS_3=GPU).exit_code == 0
    assert homelab("--replace", "pve3").exit_code == 0

    assert taints_of(lab, NAME) == {GPU}


def test_env_wins_over_the_taint_of_a_previous_node(lab, homelab):
    lab.reset("healthy")
    lab.shell("k3s-server", f"kubectl taint node {NAME} gpu=old:NoSchedule own:NoSchedule")
    lab.shell("pve3", "qm stop 102; qm set 102 --delete scsi20; qm set 102 --delete unused0")

    run = homelab("--force-replace", "pve3", K3S_TAINTS_3=GPU)

    assert (run.exit_code, taints_of(lab, NAME)) == (0, {GPU, "own:NoSchedule"}), run.text


def test_invalid_taint_is_reported_and_does_not_prevent_a_repair(lab, homelab):
    lab.reset("stopped")

    run = homelab(K3S_TAINTS_3="gpu=true")

    assert ready_members(lab) == ALL_MEMBERS, run.text
    assert "key=value:effect" in run.err


@with_sparse_polling
def test_restored_nodes_get_the_taints_that_were_added_after_the_backup(lab, homelab):
    lab.reset("self-founded", servers=1)
    assert "Every node is then tainted" in homelab("plan", **ALL_TAINTED).out
    home = SavedHome(lab, homelab)
    home.save()
    lab.fault("burnt-down")

    run = home.restore(**ALL_TAINTED)

    assert run.exit_code == 0, run.text
    assert taints_of(lab, FIRST, FIRST) == taints_of(lab, NAME, FIRST) == {GPU}
