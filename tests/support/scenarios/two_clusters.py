"""A setup whose settings point to a different k3s cluster from that of its VMs."""

import re

from support.scenarios.world import trusting

OUTSIDE = "k3s-server"


def leading_elsewhere(lab, homelab, disks):
    """Return settings that point to another cluster, after a run on this machine has used ours."""
    lab.reset("healthy", disks=disks)
    assert homelab().exit_code == 0
    lab.fault("other-cluster")
    lab.shell("k3s-other", "sleep 60")
    trusting(homelab.home)
    return {"K3S_EXISTING_NODE_IP": lab.network.outside(90), "SSH_KNOWN_HOSTS": None, "KUBECONFIG": None}


def noted_clusters(lab):
    """The hashes of the clusters that the VMs' notes name."""
    notes = [vm["config"].get("description", "") for vm in lab.snapshot()["vms"].values()]
    return {found for text in notes for found in re.findall("member of k3s cluster (.+)", text)}


def kubeconfig_of_the_other_cluster(lab, homelab):
    """Copy the kubeconfig from the other cluster's server, as a user would."""
    text = lab.shell("k3s-other", "cat /etc/rancher/k3s/k3s.yaml")
    file = homelab.home / "other-kubeconfig"
    file.write_text(text.replace("127.0.0.1", lab.network.outside(90)))
    return str(file)


def hash_of(lab, server):
    """Return the start of the cluster's CA hash, as it appears in the join token."""
    return lab.shell(server, "cat /var/lib/rancher/k3s/server/node-token").removeprefix("K10")[:12]


def hashes(lab):
    """Return the hashes of both clusters, ours first."""
    return hash_of(lab, OUTSIDE), hash_of(lab, "k3s-other")


def silence(lab):
    """Make all of our servers unreachable."""
    for name in (OUTSIDE, "k3s-vm-pve1", "k3s-vm-pve2"):
        lab.shell(name, "systemctl stop k3s")


def vms_in_the_other(lab):
    """Return the VMs that have joined the other cluster."""
    found = [set(one["nodes"]) for one in lab.snapshot()["k3s"] if OUTSIDE not in one["nodes"]]
    return set().union(*found) - {"k3s-other"}


def memory_of(homelab):
    return homelab.state_folder() / "k3s.json"
