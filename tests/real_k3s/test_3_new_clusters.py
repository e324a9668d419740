"""Scenarios that create a cluster of their own."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from real_k3s.cluster import FIRST, SECOND, is_ready
from real_k3s.paths import ENV_FILE, RELEASES_DIR
from real_k3s.registry import PASSWORD, USER, serve_registry
from real_k3s.releases import list_patches
from real_k3s.upgrades import upgrade_and_roll_back

ACCEPTANCE = Path(__file__).parents[2] / "scripts/acceptance"


def test_cluster_is_created_once_a_mistyped_flag_is_corrected(no_cluster):
    no_cluster.configure(NODE_ENABLED_2="0", NODE_ENABLED_3="0", K3S_SERVER_ARGS="--kube-apiserver-arg=event-tll=2h")

    mistyped = no_cluster.homelab("create-cluster")

    assert mistyped.exit_code != 0
    assert "unknown flag: --event-tll" in mistyped.text
    no_cluster.configure(K3S_SERVER_ARGS="--kube-apiserver-arg=event-ttl=2h")

    no_cluster.succeeds("create-cluster")

    assert no_cluster.ready_nodes() == {FIRST}


def save_registries(name, registry):
    """Write the file as Notepad does, with the registry as the mirror of `name`."""
    text = (
        f"mirrors:\n  {name}:\n    endpoint: [http://{registry}]\n"
        f"configs:\n  '{registry}':\n    auth:\n      username: {USER}\n      password: {PASSWORD}\n"
    )
    ENV_FILE.with_name("registries.yaml").write_text(text, encoding="utf-16", newline="\r\n")


def pull_and_run(cluster, name):
    pod = name.partition(".")[0]
    spec = json.dumps({"apiVersion": "v1", "spec": {"nodeName": FIRST, "terminationGracePeriodSeconds": 1}})
    cluster.kubectl("run", pod, f"--image={name}/sleeper:v1", "--image-pull-policy=Always", f"--overrides={spec}")
    cluster.wait_until(lambda: is_ready(cluster.get("pod", pod)))


def test_registries_file_is_installed_and_edited_and_a_broken_one_changes_nothing(no_cluster):
    cluster, in_vm = no_cluster, "/etc/rancher/k3s/registries.yaml"
    read_state = f"stat -c '%a %U' {in_vm}; sha256sum {in_vm}; systemctl show -p InvocationID k3s"
    cluster.configure(NODE_ENABLED_2="0", NODE_ENABLED_3="0", K3S_REGISTRIES_FILE="registries.yaml")
    with serve_registry(cluster.lab.network.gateway) as registry:
        save_registries("first.invalid", registry)
        output = cluster.succeeds("create-cluster", "--verbose")
        pull_and_run(cluster, "first.invalid")

    with serve_registry(cluster.lab.network.gateway) as registry:
        save_registries("second.invalid", registry)
        output += cluster.succeeds("plan") + cluster.succeeds("--yes", "--verbose")
        pull_and_run(cluster, "second.invalid")
    state = cluster.shell(FIRST, read_state)
    assert state.startswith("600 root")

    ENV_FILE.with_name("registries.yaml").write_text(f"configs:\n  nas:\n    auth: {PASSWORD}\n")
    broken = cluster.homelab("--yes", "--verbose")

    assert broken.exit_code != 0
    assert "in line 3" in broken.text
    assert cluster.shell(FIRST, read_state) == state
    assert PASSWORD not in output + broken.out + cluster.shell(FIRST, "journalctl --no-pager")
    cluster.configure(K3S_REGISTRIES_FILE=None)

    cluster.succeeds("--yes")

    assert "registries" not in cluster.shell(FIRST, "ls -R /etc/rancher/k3s")
    assert cluster.ready_nodes() == {FIRST}


def test_volume_survives_a_minor_upgrade_and_its_rollback(no_cluster, diary):
    previous, goal = list_patches(RELEASES_DIR, minors_back=1), list_patches(RELEASES_DIR)[-1]
    if not previous:
        pytest.skip("RELEASES has no release of the previous minor version")
    no_cluster.configure(NODE_ENABLED_3="0")
    no_cluster.succeeds(f"K3S_VERSION={previous[-1]}", "create-cluster")
    diary.deploy(writer=SECOND, reader=FIRST)

    upgrade_and_roll_back(no_cluster, diary, "--to", goal.rpartition(".")[0], old=previous[-1], new=goal)


def test_only_server_that_rejects_a_flag_in_1_37_is_upgraded_once_it_is_corrected(no_cluster, diary):
    """Kubernetes 1.37 locks the gate, which the check for removed gates does not foresee."""
    cluster, gate = no_cluster, "RelaxedServiceNameValidation"
    previous, goal = list_patches(RELEASES_DIR, minors_back=1), list_patches(RELEASES_DIR)[-1]
    if not (previous and goal.startswith("v1.37.")):
        pytest.skip("the two newest minor versions in RELEASES are not 1.36 and 1.37")
    rejected = f"--kube-apiserver-arg=feature-gates={gate}=false"
    cluster.configure(NODE_ENABLED_2="0", NODE_ENABLED_3="0", K3S_SERVER_ARGS=rejected)
    cluster.succeeds(f"K3S_VERSION={previous[-1]}", "create-cluster")
    diary.deploy(writer=FIRST, reader=FIRST)
    lines = diary.read()
    cluster.mark("before-the-upgrade")

    failed = cluster.homelab("upgrade", "--to", "v1.37", "--yes")

    assert failed.exit_code != 0
    assert "was not rolled back" in failed.text
    for run in (failed, cluster.homelab("status"), cluster.homelab("doctor")):
        assert (gate in run.text, "K3S_SERVER_ARGS" in run.text) == (True, True), run.text
        assert [words for words in ("VM_CPU_TYPE", "interrupted", "other k3s servers") if words in run.text] == []
    cluster.configure(K3S_SERVER_ARGS="--kube-apiserver-arg=event-ttl=2h")

    cluster.succeeds()

    assert (cluster.versions(), cluster.ready_nodes()) == ({goal}, {FIRST})
    assert cluster.marks() == {"before-the-upgrade"}
    assert diary.read()[: len(lines)] == lines
    assert "Unfinished" not in cluster.succeeds("status")


def test_acceptance_script_passes_and_leaves_nothing_behind(no_cluster):
    lab = no_cluster.lab
    addresses = f"{lab.network.guest(201)},{lab.network.guest(202)}"
    command = lab.as_user(
        [str(ACCEPTANCE), "--env", str(ENV_FILE), "--addresses", addresses, "--yes", "--no-vm-backup"]
    )

    run = no_cluster.run(command, "scripts/acceptance")

    assert run.exit_code == 0, run.text
    assert lab.snapshot()["vms"] == {}
