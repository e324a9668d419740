"""Replays the output and objects of a real Kubernetes 1.34.3. scripts/real-kubernetes records and verifies them."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from homelab.errors import Refused, StillMember
from homelab.k3s_manager.membership.drain import DrainResult
from unit.k3s_manager.membership.test_k3s_draining import Cluster
from unit.k3s_manager.workloads.test_k3s_budgets import Document

RECORDINGS = Path(__file__).parents[3] / "data" / "kubernetes"
OUTAGE_HINTS = {
    "login-rejected": "certificates expire",
    "no-quorum": "lost quorum",
    "server-frozen": "journalctl -u k3s",
    "server-stopped": "systemctl start --no-block k3s",
}


def read_recording(name: str) -> Document:
    return json.loads((RECORDINGS / f"{name}.json").read_text())


@pytest.mark.parametrize(
    ("name", "why"),
    [
        ("drain-no-controller", "no controller would recreate default/bare"),
        ("drain-two-budgets", "several disruption budgets select it: default/too, default/web"),
        ("drain-strict-budget", "a disruption budget forbids evicting default/web-0"),
        ("drain-slow-pod", "default/db-0 did not stop"),
        ("drain-slow-pod-after-retry", "default/db-0 did not stop"),
    ],
)
def test_failed_drain_names_the_pod_at_fault(name: str, why: str) -> None:
    with pytest.raises(StillMember) as error:
        Cluster(**read_recording(name)).drain(comes_back=False)

    assert why in error.value.why


def test_strict_budget_does_not_block_a_node_that_comes_back() -> None:
    cluster = Cluster(**read_recording("drain-strict-budget"))

    assert cluster.drain(comes_back=True) == DrainResult(held_by_budget=("default/web-0",))


def test_budget_retry_does_not_let_a_node_go_down_under_a_stopping_pod() -> None:
    cluster = Cluster(**read_recording("drain-slow-pod-after-retry"))
    assert "will retry after 5s" in cluster.stderr

    with pytest.raises(StillMember, match="default/db-0 did not stop"):
        cluster.drain(comes_back=True)


@pytest.mark.parametrize("cache", ["with_cache", "without_cache"])
@pytest.mark.parametrize(("outage", "hint"), OUTAGE_HINTS.items())
def test_outage_gets_the_right_hint(outage: str, hint: str, cache: str) -> None:
    """kubectl words an error differently if it has not cached the API's discovery documents."""
    cluster = Cluster([], failing=("get nodes", read_recording(f"outage-{outage}")[cache]))

    with pytest.raises(Refused) as error:
        cluster.ask(lambda server: server.nodes())

    assert hint in error.value.cure
