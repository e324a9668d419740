"""A rebuild sends no requests that it does not need. `scripts/bench --repair` shows what they cost."""

from __future__ import annotations

from collections import Counter

from pvelab.lab import Lab
from support.scenarios.harness import Homelab
from support.scenarios.world import ALL_MEMBERS, ONLY_PVE3, ready_members


def test_rebuild_of_a_stopped_vm_rarely_queries_its_config_and_its_missing_agent(lab: Lab, homelab: Homelab) -> None:
    lab.reset("stopped")

    run = homelab(**ONLY_PVE3)

    assert (run.exit_code, ready_members(lab)) == (0, ALL_MEMBERS), run.text
    reads = Counter(one.path.removeprefix("/nodes/pve3/qemu/102/") for one in lab.requests if one.method == "GET")
    assert [(path, count) for path, count in reads.items() if path.startswith("agent/")] == [("agent/get-fsinfo", 1)]
    assert 0 < reads["config"] <= 23
