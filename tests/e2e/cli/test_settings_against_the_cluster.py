"""Settings that are valid, but do not suit the planned cluster, are reported before a VM is created."""

import json

from support.scenarios.restore_small_home import ONE_NODE
from support.scenarios.world import power_off, ready_members


def test_pod_network_that_covers_the_hosts_is_refused_for_a_new_cluster(lab, homelab):
    lab.reset("bare")

    run = homelab("create-cluster", K3S_SERVER_ARGS=f"--cluster-cidr={lab.network.prefix}0.0/16", **ONE_NODE)

    assert (run.exit_code, lab.writes) == (1, [])
    assert "overlaps the network of pve1" in run.err


def test_doctor_warns_about_an_existing_cluster_without_failing(lab, homelab):
    lab.reset("self-founded", servers=1)
    flags = f"--cluster-cidr={lab.network.prefix}0.0/16"

    run = homelab("doctor", K3S_SERVER_ARGS=flags, CLOUD_NAMESERVER="192.0.2.53", **ONE_NODE)

    assert run.exit_code == 0, run.text
    assert "overlaps" in run.err
    assert "CLOUD_NAMESERVER has no effect" in run.err


def test_agent_with_a_label_that_no_kubelet_accepts_is_not_created(lab, homelab):
    run = homelab(K3S_AGENT_ARGS="--node-label node-role.kubernetes.io/worker=true", **ONE_NODE)

    assert (run.exit_code, lab.writes) == (1, [])
    assert "K3S_AGENT_ARGS cannot be used" in run.err


def test_overlapping_network_does_not_block_a_restore(lab, homelab):
    lab.reset("self-founded", servers=1)
    backup = json.loads(homelab("backup", "--json", **ONE_NODE).out)["file"]
    for node in ("pve1", "pve2", "pve3"):
        power_off(lab, node)

    run = homelab("restore", backup, "--yes", K3S_SERVER_ARGS=f"--cluster-cidr={lab.network.prefix}0.0/16", **ONE_NODE)

    assert "warning: --cluster-cidr" in run.err
    assert "k3s-vm-pve1" in ready_members(lab), run.text
