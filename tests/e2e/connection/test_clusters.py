"""A node in `.env` belongs to another Proxmox cluster, or is listed twice."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from pvelab.lab import Lab, LabSpec, nodes_called
from support.clock import SteppingClock
from support.scenarios.harness import Homelab
from support.scenarios.world import ONLY_PVE3, nodes_with_running_vm, uuids


@pytest.fixture
def other_lab(lab: Lab, shared_clock: SteppingClock, tmp_path: Path) -> Iterator[Lab]:
    """A cluster of one node that knows the same token."""
    with Lab(LabSpec(nodes=nodes_called("pve4")), folder=tmp_path / "other", clock=shared_clock) as other:
        other.accept_token(lab.env["API_TOKEN"])
        yield other


def test_host_outside_the_cluster_gets_no_vm_and_another_node_gets_one(
    lab: Lab, other_lab: Lab, homelab: Homelab, tmp_path: Path
) -> None:
    bundle = tmp_path / "both.pem"
    bundle.write_text("".join(Path(one.env["PROXMOX_CA_BUNDLE"]).read_text() for one in (lab, other_lab)))
    settings = {
        "PROXMOX_CA_BUNDLE": str(bundle),
        "NODE_4": "pve4",
        "NODE_HOST_4": other_lab.env["PVE_IPS"],
        "STORAGE_4": other_lab.env["STORAGE_1"],
        "K3S_EXISTING_NODE_IP": None,
    }
    run = homelab("--via", "api", **ONLY_PVE3, **settings)
    assert run.exit_code == 3
    assert "node NODE_4=pve4 is not in the Proxmox cluster" in run.text
    assert nodes_with_running_vm(lab) == ["pve3"]
    assert other_lab.snapshot()["vms"] == {}


def test_node_that_appears_twice_gets_one_vm(lab: Lab, homelab: Homelab, via: str) -> None:
    address = lab.env["PVE_IPS"].split(",")[0]
    settings = {"NODE_4": address, "STORAGE_4": "local", "VM_NAME_4": "second", "K3S_EXISTING_NODE_IP": None}
    settings |= {"NODE_ENABLED_2": "0", "NODE_ENABLED_3": "0"}
    run = homelab("--via", via, **settings)
    assert run.exit_code == 3
    assert "node pve1 is configured twice" in run.text
    assert nodes_with_running_vm(lab) == ["pve1"]
    before = uuids(lab)
    assert homelab("--via", via, **settings).exit_code == 3
    assert uuids(lab) == before
