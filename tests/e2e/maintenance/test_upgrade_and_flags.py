"""The k3s flags and an upgrade: those that stop it beforehand, and the way on after one has made it fail."""

from __future__ import annotations

import json

import pytest

from pvelab.lab import Lab
from support.scenarios.harness import Homelab, Run
from support.scenarios.interruptions import killed_at_command, killed_while_writing
from support.scenarios.long_waits import with_sparse_polling
from support.scenarios.releases import NEXT_MINOR, NEXT_RELEASE, PRESENT
from support.scenarios.world import k3s, ready_members

pytestmark = with_sparse_polling

SERVER = "k3s-vm-pve1"
UPGRADE = ("upgrade", "--to", NEXT_MINOR, "--yes")
DROP_IN = "/etc/rancher/k3s/config.yaml.d/zz-homelab-args.yaml"
GATE = "RelaxedServiceNameValidation"
"""The next minor version locks it, which no check foresees."""
PANIC = "panic: failed to merge global and in-flight KubeletConfiguration while setting defaults, error"
REJECTED = {"K3S_SERVER_ARGS": f"--kube-apiserver-arg=feature-gates={GATE}=false"}
CORRECTED = {"K3S_SERVER_ARGS": "--kube-apiserver-arg=event-ttl=2h"}


@pytest.fixture
def small(one_node: Lab, shared_clock, tmp_path, capsys, processes) -> Homelab:
    """A cluster that consists of one VM."""
    one_node.reset("self-founded", servers=1)
    return Homelab(one_node, shared_clock, tmp_path, capsys, processes)


def fail_upgrade(homelab: Homelab, flags: dict[str, str] = REJECTED) -> Run:
    assert homelab("--yes", **flags).exit_code == 0
    failed = homelab(*UPGRADE, **flags)
    assert (failed.exit_code, GATE in failed.err) == (1, True), failed.text
    return failed


def assert_is_upgraded(lab: Lab, run: Run) -> None:
    assert run.exit_code == 0, run.text
    nodes = k3s(lab)["nodes"]
    assert {(node["version"], node["unschedulable"]) for node in nodes.values()} == {(NEXT_RELEASE, False)}
    assert ready_members(lab) == set(nodes)
    assert "event-ttl=2h" in lab.shell(SERVER, f"cat {DROP_IN}")


def test_only_server_that_rejects_a_flag_is_upgraded_by_the_run_after_the_correction(
    one_node: Lab, small: Homelab
) -> None:
    failed = fail_upgrade(small)

    assert ("K3S_SERVER_ARGS" in failed.err, "VM_CPU_TYPE" in failed.text) == (True, False), failed.text
    assert f"{SERVER} skipped the node's state is unknown" in " ".join(failed.out.split())
    for command in ("status", "status --json", "doctor"):
        shown = small(*command.split(), **REJECTED)
        assert f"on {SERVER} failed: {PANIC}: cannot set feature gate {GATE}" in shown.text
        assert "K3S_SERVER_ARGS" in shown.text
        assert [words for words in ("interrupted", "other k3s servers", "start k3s") if words in shown.text] == []

    run = small(**CORRECTED)

    assert_is_upgraded(one_node, run)
    assert small("status", **CORRECTED).exit_code == 0


def test_correction_is_not_written_by_a_schedule_or_with_a_mistake_and_leaves_components_alone(
    one_node: Lab, small: Homelab
) -> None:
    fail_upgrade(small, {"K3S_SERVER_ARGS": f"--disable traefik --kubelet-arg=feature-gates={GATE}=false"})
    before = one_node.shell(SERVER, f"cat {DROP_IN}")

    scheduled = small("--cron", **CORRECTED)
    unusable = small(*UPGRADE, K3S_SERVER_ARGS="--kubelet-arg=max-pods=${UNDEFINED}")
    mistyped = small(*UPGRADE, K3S_SERVER_ARGS="--kubelet-args=max-pods=50")

    assert 0 not in (scheduled.exit_code, unusable.exit_code, mistyped.exit_code)
    assert "UNDEFINED" in unusable.err
    assert "Did you mean --kubelet-arg?" in mistyped.err
    assert one_node.shell(SERVER, f"cat {DROP_IN}") == before

    run = small(*UPGRADE, **CORRECTED)

    assert_is_upgraded(one_node, run)
    assert "traefik" not in one_node.shell(SERVER, "kubectl -n kube-system get deployments -o name")
    assert "This installs traefik again" in small("plan", **CORRECTED).text


def test_only_server_is_upgraded_although_each_step_of_the_way_is_killed(one_node: Lab, small: Homelab) -> None:
    assert small("--yes", **REJECTED).exit_code == 0
    with killed_at_command("NRestarts"):
        small(*UPGRADE, **REJECTED)
    with killed_while_writing(DROP_IN.rpartition("/")[0]):
        small(*UPGRADE, **CORRECTED)
    with killed_at_command("systemctl reset-failed"):
        small(*UPGRADE, **CORRECTED)

    run = small(*UPGRADE, **CORRECTED)

    assert_is_upgraded(one_node, run)
    assert one_node.shell(SERVER, f"ls -A {DROP_IN.rpartition('/')[0]}") == "zz-homelab-args.yaml\n"


def test_three_servers_get_the_correction_from_the_next_attempt_even_if_that_is_killed(
    lab: Lab, homelab: Homelab
) -> None:
    lab.reset("self-founded", servers=3)
    fail_upgrade(homelab)
    assert {node["version"] for node in k3s(lab)["nodes"].values()} == {PRESENT}

    unasked = homelab("upgrade", "--to", NEXT_MINOR, **CORRECTED)
    assert (unasked.exit_code, "K3S_SERVER_ARGS is not applied" in unasked.err) == (1, True), unasked.text
    with killed_at_command("NRestarts"):
        homelab(*UPGRADE, **CORRECTED)

    run = homelab(*UPGRADE, **CORRECTED)

    assert_is_upgraded(lab, run)
    assert "event-ttl=2h" in run.out, "the plan shows the change"


def test_first_attempt_asks_for_a_run_while_an_edit_of_the_flags_is_not_applied(one_node: Lab, small: Homelab) -> None:
    refused = small(*UPGRADE, **CORRECTED)

    assert refused.exit_code == 1, refused.text
    assert f"K3S_SERVER_ARGS is not applied to {SERVER} yet" in refused.err
    assert PRESENT in one_node.shell(SERVER, "k3s --version")


def test_next_attempt_does_not_revert_the_flags_that_another_computer_has_set(one_node: Lab, small: Homelab) -> None:
    with killed_at_command("k3s.before"):
        small(*UPGRADE)
    one_node.shell("pve1", "sleep 3600")
    settings = one_node.write_env(small.home / "laptop.env", **CORRECTED)
    assert small.with_file(settings, {"XDG_STATE_HOME": str(small.home / "laptop")}, "--yes").exit_code == 0

    refused = small(*UPGRADE)

    assert (refused.exit_code, "Another computer may have changed it" in refused.err) == (1, True), refused.text
    assert "event-ttl=2h" in one_node.shell(SERVER, f"cat {DROP_IN}")


def test_users_gateway_crds_stop_the_upgrade_until_the_flag_keeps_them(one_node: Lab, small: Homelab) -> None:
    name = "httproutes.gateway.networking.k8s.io"
    crd = {
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": {"name": name, "annotations": {"gateway.networking.k8s.io/channel": "experimental"}},
        "spec": {"group": "gateway.networking.k8s.io"},
    }
    one_node.shell(SERVER, f"echo '{json.dumps(crd)}' | kubectl create -f -")

    refused = small(*UPGRADE)

    assert (refused.exit_code, name in refused.err, "--disable gateway-api-crd" in refused.err) == (1, True, True)
    flags = {"K3S_SERVER_ARGS": f"--disable gateway-api-crd {CORRECTED['K3S_SERVER_ARGS']}"}
    assert small("--yes", **flags).exit_code == 0

    run = small(*UPGRADE, **flags)

    assert_is_upgraded(one_node, run)
    assert "experimental" in one_node.shell(SERVER, f"kubectl get crd {name} -o json")
    assert small("--yes", **CORRECTED).exit_code == 0
    assert "experimental" not in one_node.shell(SERVER, f"kubectl get crd {name} -o json")
