"""A node that is Ready but cannot run a pod fails its command, and its OS or k3s release reaches no other node."""

import json

from support.scenarios.interruptions import killed_at_command
from support.scenarios.long_waits import with_sparse_polling
from support.scenarios.releases import PATCH, PRESENT
from support.scenarios.world import NAME, ONLY_PVE3, system_disk, vm_on

pytestmark = with_sparse_polling
UPGRADE = ("upgrade", "--to", PATCH, "--yes")


def probed_nodes(lab, server="k3s-server"):
    pods = lab.shell(server, "k3s kubectl get pods -n kube-system -o name").split()
    return [pod.removeprefix("pod/homelab-probe-") for pod in pods if "homelab-probe-" in pod]


def findings(run):
    return [(finding["kind"], finding["subject"]) for finding in json.loads(run.out)["health"]]


def os_disks(lab):
    return [system_disk(vm_on(lab, host)[1]) for host in ("pve1", "pve2", "pve3")]


def test_new_cluster_that_cannot_reach_the_registry_fails_until_it_gets_its_images(lab, homelab):
    lab.reset("bare")
    lab.fault("k3s-trouble", kind="no-registry")

    run = homelab("create-cluster", K3S_EXISTING_NODE_IP=None, **ONLY_PVE3)

    assert run.exit_code == 3, run.text
    assert "lookup registry-1.docker.io" in run.err
    assert "K3S_REGISTRIES_FILE" in run.err and "K3S_AIRGAP_IMAGES=1" in run.err
    assert " undo " not in run.text
    assert probed_nodes(lab, NAME) == [NAME]
    for exit_code, *arguments in ((1, "upgrade", "--to", PRESENT), (3, "renew")):
        idle = homelab(*arguments, K3S_EXISTING_NODE_IP=lab.shell(NAME, "hostname -I").split()[0], **ONLY_PVE3)
        assert (idle.exit_code, "not every node can run pods" in idle.err) == (exit_code, True), idle.text

    corrected = {"K3S_EXISTING_NODE_IP": lab.shell(NAME, "hostname -I").split()[0], "K3S_AIRGAP_IMAGES": "1"}
    again = homelab("create-cluster", **corrected, **ONLY_PVE3)
    assert f" restart {NAME}\n" in again.text
    restarted = homelab("restart", NAME, "--yes", **corrected, **ONLY_PVE3)
    assert restarted.exit_code == 0, restarted.text
    lab.wait_until(lambda: "ContainerCreating" not in lab.shell(NAME, "k3s kubectl get pods -A"))


def test_broken_os_stays_on_one_node_until_it_is_rolled_back(lab, homelab, shared_clock):
    lab.reset("healthy")
    lab.fault("image-renewed", days=30)
    lab.fault("k3s-trouble", kind="apparmor")
    before = os_disks(lab)

    run = homelab("renew")

    assert run.exit_code == 3, run.text
    assert "apparmor_parser" in run.err
    assert f"undo {NAME}" in run.err
    for arguments in (("renew", "--dry-run"), ("renew",), UPGRADE):
        refused = homelab(*arguments)
        assert refused.exit_code, refused.text
        assert f"the probe pod has not started on {NAME}" in refused.err
    assert [old == new for old, new in zip(before, os_disks(lab), strict=True)] == [True, True, False]

    shared_clock.advance(2 * 86_400)
    assert homelab(KEEP_OLD_DISK_DAYS="1").exit_code == 0
    status = homelab("status", "--json", KUBECONFIG=None)
    assert ("pods-cannot-start", NAME) in findings(status)
    assert status.exit_code == 0, "`status --help` says that this finding changes no exit code"
    lab.clear_faults()
    undone = homelab("undo", NAME, "--yes")

    assert undone.exit_code == 0, undone.text
    assert "pve3: checking that a pod starts" in undone.steps
    assert (os_disks(lab), probed_nodes(lab)) == (before, [])


def test_broken_release_stays_on_one_node_although_the_upgrade_was_killed_before_its_probe(lab, homelab):
    lab.reset("healthy")
    lab.fault("k3s-trouble", kind="apparmor")
    with killed_at_command("kubectl create"):
        homelab(*UPGRADE)

    run = homelab(*UPGRADE)

    nodes = json.loads(lab.shell("k3s-server", "k3s kubectl get nodes -o json"))["items"]
    upgraded = [node["metadata"]["name"] for node in nodes if node["status"]["nodeInfo"]["kubeletVersion"] in UPGRADE]
    assert run.exit_code, run.text
    assert upgraded == probed_nodes(lab) == ["k3s-server"]

    lab.clear_faults()
    lab.fault("k3s-trouble", kind="apparmor", machine=NAME)
    rolled_back = homelab("restore", "--rollback", "--yes")

    assert rolled_back.exit_code == 1, rolled_back.text
    assert probed_nodes(lab) == [NAME]


def test_scheduled_run_reports_a_pod_that_a_taint_keeps_from_its_volume(lab, homelab, shared_clock):
    lab.reset("healthy")
    lab.fault("pod-on", node=NAME, kind="local-path", pod="db-0")
    lab.shell("pve3", "pvesh create /cluster/backup --all 1 --storage local --schedule 01:00")
    lab.shell("k3s-server", f"k3s kubectl taint node {NAME} gpu=true:NoExecute")
    lab.wait_until(lambda: "Unschedulable" in lab.shell("k3s-server", "k3s kubectl get pods -o json"))
    assert "db-0" not in homelab("--cron").text
    shared_clock.advance(900)
    earlier = len(lab.requests)

    run = homelab("--cron")

    assert (run.exit_code, "default/db-0 cannot be scheduled" in run.text) == (0, True), run.text
    assert [request for request in lab.requests[earlier:] if request.via == "ssh"] == []
