"""homelab's report agrees with what the real kubectl sees through the Kubernetes API."""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
from dataclasses import dataclass
from typing import Any

import pytest

from pvelab.lab import Lab
from support.scenarios.harness import Homelab, Run
from support.scenarios.world import cannot_move_data, giving_up, vm_on

pytestmark = pytest.mark.skipif(shutil.which("kubectl") is None, reason="kubectl is not installed")
MEMBER = re.compile(
    r"(\S+) (?:joined cluster(?: again)? as (?:server|agent)|is Ready again|already in cluster, skipping)"
)
JOINED = re.compile(r"(\S+) joined cluster(?: again)? as (server|agent)")
OUTSIDE = "k3s-server"
PATIENCE_S = 30


@dataclass(frozen=True, slots=True)
class Seen:
    """A Node as kubectl shows it."""

    is_ready: bool
    role: str
    uuid: str


def kubectl(lab: Lab, *words: str) -> dict[str, Any]:
    """Run `kubectl WORDS -o json` with only the emulator's kubeconfig, and return the result."""
    environment = {"PATH": os.environ["PATH"], "HOME": str(lab.folder), "KUBECONFIG": lab.env["KUBECONFIG"]}
    command = ["kubectl", *words, "-o", "json"]
    said = subprocess.run(command, env=environment, capture_output=True, check=True, timeout=PATIENCE_S).stdout
    document: dict[str, Any] = json.loads(said)
    return document


def nodes(lab: Lab) -> dict[str, Seen]:
    """All Nodes by name."""
    return {item["metadata"]["name"]: seen(item) for item in kubectl(lab, "get", "nodes")["items"]}


def seen(item: dict[str, Any]) -> Seen:
    conditions = {one["type"]: one["status"] for one in item["status"]["conditions"]}
    is_server = "node-role.kubernetes.io/control-plane" in item["metadata"]["labels"]
    is_ready = conditions["Ready"] == "True" and (not is_server or conditions["EtcdIsVoter"] == "True")
    return Seen(is_ready, "server" if is_server else "agent", item["status"]["nodeInfo"]["systemUUID"].lower())


def told(run: Run) -> str:
    """Return the reported outcomes, one per line."""
    return "\n".join(outcome["what"] for outcome in json.loads(run.out)["outcomes"])


def assert_seen_as_told(lab: Lab, run: Run) -> dict[str, Seen]:
    """Check that exactly the reported members exist, and that each is Ready with the right role and VM."""
    found, report = nodes(lab), told(run)
    assert set(MEMBER.findall(report)) == set(found) - {OUTSIDE}
    assert all(one.is_ready for one in found.values())
    for name, role in JOINED.findall(report):
        assert found[name].role == role
    for name in set(found) - {OUTSIDE}:
        node = name.removeprefix("k3s-vm-")
        config = lab.shell(node, f"qm config {vm_on(lab, node)[0]}")
        assert f"smbios1: uuid={found[name].uuid}" in config
    return found


@pytest.mark.parametrize(
    ("seed", "options", "joined"),
    [("fresh", {}, 3), ("stopped", {"disks": 1}, 1), ("stopped-server", {"disks": 1}, 1)],
    ids=["fresh", "stuck", "stuck-server"],
)
def test_members_that_the_report_names_are_those_that_kubectl_shows(
    lab: Lab, homelab: Homelab, seed: str, options: dict[str, int], joined: int
) -> None:
    lab.reset(seed, **options)
    cannot_move_data(lab)
    before = {} if seed == "fresh" else nodes(lab)

    run = homelab(*giving_up("pve1" if seed == "stopped-server" else "pve3"), "--json")

    assert run.exit_code == 0, run.text
    assert len(JOINED.findall(told(run))) == joined
    found = assert_seen_as_told(lab, run)
    changed = {name for name in found if name != OUTSIDE and found[name] != before.get(name)}
    assert changed == {name for name, _ in JOINED.findall(told(run))}


def test_server_with_a_new_os_is_the_node_that_kubectl_showed_before(lab: Lab, homelab: Homelab) -> None:
    lab.reset("stopped-server")
    uid = kubectl(lab, "get", "node", "k3s-vm-pve1")["metadata"]["uid"]

    run = homelab("--json")

    assert (run.exit_code, "k3s-vm-pve1 is Ready again" in told(run)) == (0, True), run.text
    assert assert_seen_as_told(lab, run)["k3s-vm-pve1"].role == "server"
    assert kubectl(lab, "get", "node", "k3s-vm-pve1")["metadata"]["uid"] == uid


def test_deleted_vm_leaves_nothing_that_kubectl_shows_and_comes_back(lab: Lab, homelab: Homelab) -> None:
    lab.reset("healthy")

    deleted = homelab.delete("pve1", "100", "--yes")

    assert deleted.exit_code == 0, deleted.text
    assert set(nodes(lab)) == {OUTSIDE, "k3s-vm-pve2", "k3s-vm-pve3"}
    secrets = [item["metadata"]["name"] for item in kubectl(lab, "get", "secrets", "-A")["items"]]
    assert "k3s-vm-pve2.node-password.k3s" in secrets
    assert "k3s-vm-pve1.node-password.k3s" not in secrets

    run = homelab("--json")

    assert run.exit_code == 0, run.text
    assert_seen_as_told(lab, run)


def test_vm_reported_as_not_joined_is_not_listed_by_kubectl(lab: Lab, homelab: Homelab) -> None:
    lab.reset("unjoined")
    lab.fault("join-fails", how="k3s-crash", vm="k3s-vm-pve3")

    run = homelab("--json", "--node", "pve3")

    assert run.exit_code == 3, run.text
    assert "k3s-vm-pve3 is not joined" in told(run)
    assert set(nodes(lab)) == {OUTSIDE}
