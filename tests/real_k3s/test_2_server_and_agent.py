"""A server with encrypted secrets, and an agent. The diary's volume is on the agent, and its reader on the server."""

from __future__ import annotations

import base64
import hashlib
import io
import json
import re
import shlex
import tarfile

import pytest

from real_k3s.cluster import FIRST as SERVER
from real_k3s.cluster import SECOND as AGENT
from real_k3s.cluster import THIRD as NEW_AGENT
from real_k3s.cluster import is_ready
from real_k3s.paths import RELEASES_DIR, RUN_DIR
from real_k3s.registry import PASSWORD, USER, serve_registry
from real_k3s.releases import AIRGAP_IMAGES
from real_k3s.upgrades import patch_and_roll_back

DATA_DIR = "/var/lib/rancher/k3s"
CONFIG = "/etc/rancher/k3s/config.yaml"
CHART = {
    "greeting/Chart.yaml": "{apiVersion: v2, name: greeting, version: 1.0.0}",
    "greeting/templates/map.yaml": "{apiVersion: v1, kind: ConfigMap, metadata: {name: charted, labels: {mark: x}}}",
}


def pack_chart():
    archive = io.BytesIO()
    with tarfile.open(fileobj=archive, mode="w:gz") as tar:
        for name, text in CHART.items():
            entry = tarfile.TarInfo(name)
            entry.size = len(text)
            tar.addfile(entry, io.BytesIO(text.encode()))
    return base64.b64encode(archive.getvalue()).decode()


def write_file(cluster, name, path, document):
    cluster.shell(name, f"printf %s {shlex.quote(json.dumps(document))} >{path}")


def test_running_agent_is_rebuilt_and_gets_its_old_os_back(server_and_agent, diary):
    cluster = server_and_agent
    lines, old_os = diary.read(), cluster.os_disk(AGENT)

    cluster.succeeds("rebuild", AGENT, "--yes")

    assert cluster.os_disk(AGENT) != old_os
    assert diary.continues(lines)
    lines = diary.read()

    cluster.succeeds("undo", AGENT, "--yes")

    assert cluster.os_disk(AGENT) == old_os
    assert diary.continues(lines)

    cluster.succeeds("prune", "--yes")

    assert "unused" not in cluster.qm("config", AGENT)


def test_agent_starts_after_its_token_was_deleted(server_and_agent):
    cluster = server_and_agent
    cluster.kubectl("delete", "secrets", "-n", "kube-system", "--field-selector", "type=bootstrap.kubernetes.io/token")

    cluster.succeeds("restart", AGENT, "--yes")

    assert AGENT in cluster.ready_nodes()


def test_agent_whose_node_was_deleted_joins_again(server_and_agent, diary):
    cluster, lines = server_and_agent, diary.read()
    cluster.kubectl("delete", "node", AGENT)

    cluster.succeeds()

    assert AGENT in cluster.ready_nodes()
    assert diary.read()[: len(lines)] == lines


@pytest.mark.parametrize(
    ("packets", "cause"), [("", "8472"), ("-m length --length 1401:", "MTU")], ids=["blocked-port", "small-mtu"]
)
def test_pods_that_cannot_reach_each_other_are_reported(server_and_agent, packets, cause):
    cluster, rule = server_and_agent, f"PREROUTING -t mangle -p udp --dport 8472 {packets} -j DROP"
    cluster.shell(AGENT, f"iptables -I {rule}")

    status = cluster.homelab("status", "--json")

    cluster.shell(AGENT, f"iptables -D {rule}")
    report = json.loads(status.out[status.out.index("{") :])
    (finding,) = [json.dumps(one) for one in report["health"] if one["kind"] == "pod-network"]
    assert all(word in finding for word in (SERVER, AGENT, cause)), finding
    assert status.exit_code == 0


def test_cluster_is_managed_as_before_after_its_certificates_were_rotated(server_and_agent):
    cluster, read = server_and_agent, f"cat {DATA_DIR}/server/tls/client-admin.crt"
    certificate = cluster.shell(SERVER, read)
    cluster.shell(SERVER, "systemctl stop k3s; k3s certificate rotate; systemctl start k3s")
    assert cluster.shell(SERVER, read) != certificate

    cluster.succeeds("restart", AGENT, "--yes")
    cluster.succeeds("kubeconfig")
    cluster.succeeds("backup")

    assert cluster.run(cluster.lab.as_user(["kubectl", "get", "nodes"]), "kubectl get nodes").exit_code == 0


def test_scheduled_run_starts_a_crashed_agent_and_takes_a_backup(server_and_agent, diary):
    cluster, lines, its_os = server_and_agent, diary.read(), server_and_agent.os_disk(AGENT)
    backups = RUN_DIR / "home" / "scheduled-backups"
    backups.mkdir()
    cluster.power_off(AGENT)

    output = cluster.succeeds(f"BACKUP_DIR={backups}", "--cron")

    assert cluster.os_disk(AGENT) == its_os
    assert diary.continues(lines)
    assert list(backups.glob("*.tar.gz")), output


def test_new_agent_gets_the_airgap_images_and_pulls_through_the_servers_mirror(server_and_agent):
    cluster = server_and_agent
    images = RELEASES_DIR / cluster.versions().pop() / AIRGAP_IMAGES
    if not images.exists():
        pytest.skip(f"RELEASES has no {AIRGAP_IMAGES}")
    with serve_registry(cluster.lab.network.gateway) as registry:
        mirrors = {"registry.invalid": {"endpoint": [f"http://{registry}"]}}
        configs = {registry: {"auth": {"username": USER, "password": PASSWORD}}}
        write_file(cluster, SERVER, "/etc/rancher/k3s/registries.yaml", {"mirrors": mirrors, "configs": configs})

        output = cluster.succeeds("NODE_ENABLED_3=1", "K3S_ROLE_3=agent", "K3S_AIRGAP_IMAGES=1", "--verbose")

        placement = json.dumps(
            {"apiVersion": "v1", "spec": {"nodeName": NEW_AGENT, "terminationGracePeriodSeconds": 1}}
        )
        cluster.kubectl("run", "mirrored", "--image=registry.invalid/sleeper:v1", f"--overrides={placement}")
        cluster.wait_until(lambda: is_ready(cluster.get("pod", "mirrored")))
    assert PASSWORD not in output
    archives = cluster.shell(NEW_AGENT, f"sha256sum {DATA_DIR}/agent/images/k3s-airgap-images-amd64*").split()
    assert archives == [hashlib.sha256(images.read_bytes()).hexdigest(), f"{DATA_DIR}/agent/images/{AIRGAP_IMAGES}"]
    cluster.kubectl("delete", "pod", "mirrored")
    cluster.succeeds("NODE_ENABLED_3=1", "delete-vm", NEW_AGENT, "--yes")


def test_helm_chart_among_the_manifests_is_installed(server_and_agent):
    cluster = server_and_agent
    if "klipper-helm" not in cluster.shell(SERVER, "k3s ctr images list -q"):
        pytest.skip("RELEASES has no image of klipper-helm")
    metadata = {"name": "greeting", "namespace": "kube-system"}
    spec = {"chartContent": pack_chart(), "targetNamespace": "default"}
    chart = {"apiVersion": "helm.cattle.io/v1", "kind": "HelmChart", "metadata": metadata, "spec": spec}
    write_file(cluster, SERVER, f"{DATA_DIR}/server/manifests/greeting.yaml", chart)
    cluster.wait_until(lambda: "charted" in cluster.marks())

    cluster.succeeds("rebuild", SERVER, "--yes")

    assert "charted" in cluster.marks()
    assert "greeting.yaml" in cluster.shell(SERVER, f"ls {DATA_DIR}/server/manifests")


def test_patch_upgrade_of_a_server_and_an_agent_is_rolled_back(server_and_agent, diary):
    patch_and_roll_back(server_and_agent, diary)


def test_deleted_namespace_returns_with_a_rollback_to_an_earlier_backup(server_and_agent, diary):
    cluster, lines = server_and_agent, diary.read()
    cluster.kubectl("create", "namespace", "recipes")
    cluster.kubectl("create", "configmap", "bread", "-n", "recipes", "--from-literal=flour=rye")
    earlier = re.findall(r"\S+\.tar\.gz", cluster.succeeds("backup"))[0]
    cluster.kubectl("delete", "namespace", "recipes")
    cluster.mark("after-the-deletion")
    cluster.succeeds("backup")

    cluster.succeeds("restore", "--rollback", earlier, "--yes")

    assert cluster.get("-n", "recipes", "configmap", "bread")["data"] == {"flour": "rye"}
    assert "after-the-deletion" not in cluster.marks()
    assert diary.continues(lines)


def test_agent_comes_back_with_its_volume_from_a_proxmox_backup(server_and_agent, diary):
    cluster, vm, lines = server_and_agent, server_and_agent.lab.vm(AGENT), diary.read()
    cluster.lab.shell(vm.node, f"vzdump {vm.vmid} --storage local")
    (archive,) = re.findall(r"local:backup/\S+", cluster.lab.shell(vm.node, "pvesm list local --content backup"))
    cluster.shell(AGENT, f"rm {DATA_DIR}/storage/*/starts")
    cluster.qm("stop", AGENT)
    cluster.lab.shell(vm.node, f"qmrestore {archive} {vm.vmid} --force && qm start {vm.vmid}")

    cluster.succeeds("data-disk", AGENT)

    assert diary.continues(lines)


def test_agent_joins_the_server_that_is_restored_from_a_backup(server_and_agent, diary):
    cluster, lines = server_and_agent, diary.read()
    cluster.kubectl("create", "secret", "generic", "encrypted", "--from-literal=word=kept")
    cluster.succeeds("backup")
    cluster.qm("stop", SERVER)
    cluster.qm("destroy", SERVER, "--purge")

    cluster.succeeds("restore", "latest", "--yes")

    assert cluster.ready_nodes() == {SERVER, AGENT}
    assert base64.b64decode(cluster.get("secret", "encrypted")["data"]["word"]) == b"kept"
    assert diary.read()[: len(lines)] == lines


def set_token(cluster, token):
    cluster.shell(SERVER, f"sed -i '/^token:/d' {CONFIG}; echo 'token: {token}' >>{CONFIG}")


def test_restart_quotes_why_k3s_exits_after_a_half_finished_token_rotation(server_and_agent):
    cluster = server_and_agent
    token = cluster.shell(SERVER, f"cat {DATA_DIR}/server/token")
    set_token(cluster, token)  # as on every server that has joined or was restored
    cluster.shell(SERVER, f"k3s token rotate --token {token} --new-token rotated-in-the-lab")

    run = cluster.homelab("restart", SERVER, "--yes")

    assert run.exit_code != 0
    assert "encrypted with different token" in run.text
    assert f"Set token in {CONFIG}" in run.text
    set_token(cluster, "rotated-in-the-lab")
    cluster.wait_until(lambda: SERVER in cluster.ready_nodes())
    cluster.succeeds()
