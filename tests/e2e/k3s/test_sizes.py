"""The life cycle of one VM in clusters of one, two, three and five servers, with SQLite and with etcd."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import pytest
import yaml

from pvelab.lab import Lab
from support.scenarios.harness import Homelab
from support.scenarios.world import (
    NAME,
    ONLY_PVE3,
    k3s,
    power_off,
    ready_members,
    servers,
    system_disk,
    uuid_of,
    vm_on,
    voters,
    work_on,
)

CONFIG = "/etc/rancher/k3s/config.yaml"


@dataclass(frozen=True, slots=True)
class Size:
    """The number of existing servers, their datastore, and the role that the new VM should get."""

    count: int
    datastore: str
    role: str

    @property
    def voters(self) -> int:
        """The number of voters after the VM has joined."""
        return 0 if self.datastore == "sqlite" else self.count + (self.role == "server")

    def __str__(self) -> str:
        return f"{self.count}-{self.datastore}"


SIZES = (
    Size(1, "sqlite", "agent"),
    Size(1, "etcd", "agent"),
    Size(2, "etcd", "server"),
    Size(3, "etcd", "agent"),
    Size(5, "etcd", "agent"),
)


@dataclass(frozen=True, slots=True)
class Life:
    """One VM on pve3 and the expected state of its cluster. Each step runs homelab and checks the result."""

    lab: Lab
    homelab: Homelab
    size: Size
    options: tuple[str, ...]
    settings: Mapping[str, str]

    def run(self, exit_code: int = 0) -> str:
        """Run homelab and return its output."""
        ended = self.homelab(*self.options, **self.settings)
        assert ended.exit_code == exit_code, ended.text
        return ended.text

    def is_a_member(self) -> None:
        """Check that all nodes are Ready, the VM's UUID matches, and etcd has the right number of voters."""
        assert ready_members(self.lab) == {NAME, *self.lab.k3s_servers}
        assert k3s(self.lab)["nodes"][NAME]["uuid"] == self.uuid
        assert (NAME in servers(self.lab)) == (self.size.role == "server")
        assert len(voters(self.lab)) == self.size.voters

    @property
    def uuid(self) -> str:
        return uuid_of(vm_on(self.lab, "pve3")[1])

    @property
    def unit(self) -> str:
        return "k3s" if self.size.role == "server" else "k3s-agent"


@pytest.fixture(params=SIZES, ids=str)
def life(lab: Lab, homelab: Homelab, via: str, request: pytest.FixtureRequest) -> Life:
    """A cluster without the VM. No machine has the first address in K3S_EXISTING_NODE_IP."""
    size: Size = request.param
    lab.reset("unjoined", servers=size.count, datastore=size.datastore)
    addresses = ", ".join([lab.network.outside(77), *lab.k3s_servers.values()])
    settings = {"K3S_EXISTING_NODE_IP": addresses, "K3S_LABELS_3": "disk=ssd", **ONLY_PVE3}
    return Life(lab, homelab, size, ("--via", via), settings)


def test_vm_goes_through_join_restart_rejoin_and_rebuild_in_clusters_of_each_size(life: Life) -> None:
    joins_as_the_cluster_is(life)
    is_kept(life)
    is_started_again(life)
    joins_again_once_its_node_was_deleted(life)
    is_replaced(life)


def joins_as_the_cluster_is(life: Life) -> None:
    """The VM joins at the first server that responds, with the right role, version, token and labels."""
    lab = life.lab
    said = life.run()

    assert f"{NAME} joined cluster as {life.size.role}" in said
    assert said.count(f"skipping {lab.network.outside(77)}") == 1
    life.is_a_member()
    node = k3s(lab)["nodes"][NAME]
    assert {"topology.kubernetes.io/zone": "pve3", "disk": "ssd"}.items() <= node["labels"].items()
    settings: dict[str, Any] = yaml.safe_load(lab.shell(NAME, f"cat {CONFIG}"))
    first = next(iter(lab.k3s_servers.values()))
    token = lab.shell("k3s-server", "cat /var/lib/rancher/k3s/server/token").strip()
    assert settings["server"] == f"https://{first}:6443"
    assert settings["token"].startswith(f"{token.partition('::')[0]}::")
    assert (token.rpartition(":")[2] in settings["token"]) == (life.size.role == "server")
    assert k3s(lab)["tokens"] == []
    assert lab.shell(NAME, f"stat -c %a {CONFIG}") == "600\n"
    version = lab.shell("k3s-server", "k3s --version").split()[2]
    assert version in lab.shell(NAME, "k3s --version")


def is_kept(life: Life) -> None:
    """While the VM is Ready, a run writes nothing."""
    written = len(work_on(life.lab))

    assert f"{NAME} already in cluster, skipping" in life.run()

    assert len(work_on(life.lab)) == written


def is_started_again(life: Life) -> None:
    """If the VM is NotReady, its service is started and nothing is installed."""
    uuid, lab = life.uuid, life.lab
    script_at = lab.shell(NAME, "stat -c %Y /var/lib/homelab/install-k3s.sh")
    lab.shell(NAME, f"systemctl disable --now {life.unit}")
    lab.shell("k3s-server", "sleep 60")

    assert f"{NAME} is Ready again" in life.run()

    life.is_a_member()
    assert (life.uuid, lab.shell(NAME, f"systemctl is-enabled {life.unit}")) == (uuid, "enabled\n")
    assert lab.shell(NAME, "stat -c %Y /var/lib/homelab/install-k3s.sh") == script_at


def joins_again_once_its_node_was_deleted(life: Life) -> None:
    """If its Node was deleted, the VM gets only a new token and a restart of k3s."""
    uuid = life.uuid
    life.lab.shell("k3s-server", f"kubectl delete node {NAME}")

    assert f"{NAME} joined cluster again as {life.size.role}" in life.run()

    life.is_a_member()
    assert life.uuid == uuid


def is_replaced(life: Life) -> None:
    """If the VM is off, it is rebuilt as the same k3s node, and no other VM is changed."""
    (vmid, old), uuid = vm_on(life.lab, "pve3"), life.uuid
    power_off(life.lab, "pve3")
    life.lab.shell("k3s-server", "sleep 120")

    said = life.run()

    assert f"VM {NAME} (vmid={vmid}) rebuilt (VM is stopped)" in said
    assert "joined" not in said
    assert system_disk(vm_on(life.lab, "pve3")[1]) != system_disk(old)
    assert life.uuid == uuid
    life.is_a_member()
