"""Servers that are joining or starting. A new server is Ready 30 seconds before k3s labels it as a server."""

from __future__ import annotations

import pytest

from pvelab.lab import Lab
from support.scenarios.harness import Homelab
from support.scenarios.interruptions import Killer, killers
from support.scenarios.world import ALL_MEMBERS, change, k3s, power_off, ready_members, servers, uuids, vm_on, voters

NODES = ("pve1", "pve2", "pve3")
FIRST = "k3s-vm-pve1"


def role_tags(lab: Lab) -> list[str]:
    return [vm_on(lab, node)[1]["config"]["tags"].removeprefix("homelab;") for node in NODES]


def without_role(lab: Lab) -> set[str]:
    """Return the etcd members whose Node is Ready but still looks like an agent."""
    return (ready_members(lab) - servers(lab)) & {name.rpartition("-")[0] for name in k3s(lab)["members"]}


def killed_while_a_server_has_no_role(lab: Lab, homelab: Homelab) -> str:
    """Returns the name of that server."""
    killers.append(Killer(lambda arrival: "get nodes" in arrival.command_line and bool(without_role(lab))))
    try:
        homelab()
    finally:
        killers.clear()
    (name,) = without_role(lab)
    return name


def test_three_servers_join_one_after_the_other_and_are_tagged_as_servers(lab: Lab, homelab: Homelab) -> None:
    lab.reset("fresh", servers=2)
    seen: list[set[str]] = []

    def watch() -> None:
        if (now := without_role(lab)) and now not in seen:
            seen.append(now)
        if len(seen) < len(NODES):
            lab.later(5, watch)

    watch()

    run = homelab(K3S_ROLE_1="server", K3S_ROLE_2="server", K3S_ROLE_3="server")

    assert run.exit_code == 0, run.text
    assert sorted(map(sorted, seen)) == [[f"k3s-vm-{node}"] for node in NODES]
    assert role_tags(lab) == ["homelab-server"] * 3
    assert len(servers(lab)) == len(voters(lab)) == 5


def test_new_server_without_its_role_label_counts_as_a_server_for_deletion_and_for_a_run(
    lab: Lab, homelab: Homelab
) -> None:
    name = killed_while_a_server_has_no_role(lab, homelab)
    node = name.removeprefix("k3s-vm-")
    before = uuids(lab)

    refused = homelab.delete(node, str(vm_on(lab, node)[0]), answer=name)

    assert "it is or was a k3s server" in refused.text
    assert (uuids(lab), without_role(lab)) == (before, {name})

    run = homelab()

    assert run.exit_code == 0, run.text
    assert role_tags(lab) == ["homelab-server", "homelab-server", "homelab-agent"]
    assert (ready_members(lab), len(voters(lab))) == (ALL_MEMBERS, 3)


@pytest.mark.parametrize("disks", [1, 2])
def test_server_that_an_earlier_version_has_tagged_as_an_agent_gets_its_tag(
    lab: Lab, homelab: Homelab, disks: int
) -> None:
    lab.reset("healthy", disks=disks)
    vmid, _ = vm_on(lab, "pve1")
    change(lab, vmid, tags="homelab;homelab-agent;mine")

    run = homelab()

    assert run.exit_code == 0, run.text
    assert f"{FIRST} is a k3s server, so its tag was changed from homelab-agent to homelab-server" in run.out
    assert vm_on(lab, "pve1")[1]["config"]["tags"] == "homelab;homelab-server;mine"
    written = len(lab.writes)
    assert homelab().exit_code == 0
    assert len(lab.writes) == written


@pytest.mark.parametrize("settings", [{}, {"K3S_EXISTING_NODE_IP": None}], ids=["no-answer", "no-address"])
def test_server_with_the_tag_of_an_agent_is_kept_while_k3s_cannot_be_asked(
    lab: Lab, homelab: Homelab, settings: dict[str, None]
) -> None:
    lab.reset("healthy")
    homelab()
    vmid, _ = vm_on(lab, "pve1")
    change(lab, vmid, tags="homelab;homelab-agent")
    power_off(lab, "pve1", "pve2")
    before = uuids(lab)

    run = homelab.delete("pve1", str(vmid), "--force", answer=FIRST, **settings)

    assert run.exit_code != 0, run.text
    assert "--tags" not in run.text
    assert uuids(lab) == before


@pytest.mark.parametrize("command", [(), ("status",), ("doctor",)], ids=" ".join)
def test_server_that_is_just_starting_is_waited_for(lab: Lab, homelab: Homelab, command: tuple[str, ...]) -> None:
    lab.reset("self-founded", servers=1)
    lab.shell(FIRST, "systemctl restart --no-block k3s")
    lab.wait_until(lambda: "apiserver not ready" in lab.shell(FIRST, "k3s kubectl get nodes 2>&1 || true"))

    run = homelab(*command)

    assert run.steps.count("waiting for k3s to finish starting") == 1
    assert "cannot query" not in run.text


def test_cluster_is_created_with_a_release_that_does_not_report_etcd_voters(lab: Lab, homelab: Homelab) -> None:
    lab.reset("bare")

    made = homelab("create-cluster", K3S_VERSION="v1.27.2+k3s1")

    assert made.exit_code == 0, made.text
    assert "EtcdIsVoter" not in lab.shell("k3s-vm-pve1", "k3s kubectl get nodes -o json")
    assert len(voters(lab)) == 3
