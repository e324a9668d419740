"""What `stop` says about the reboot of a host that may run other k3s nodes."""

from types import SimpleNamespace
from typing import Any

import pytest

from homelab.errors import Problem
from homelab.model import Facts, K3sFacts, VmRow
from homelab.operations.power.host_reboot import advise_on_reboot
from support.env_files import load_lines
from unit.builders import agent_node, k3s_node

CLUSTER = K3sFacts(is_wanted=True, nodes=(*(k3s_node(name, system_uuid=name) for name in "abc"), agent_node("d")))


@pytest.mark.parametrize(
    ("k3s", "containers", "words"),
    [
        (CLUSTER, "x", "You can now reboot pve1"),
        (CLUSTER, "d", "d (agent)"),
        (CLUSTER, "a", "keeps running"),
        (CLUSTER, "ab", "With 1 of 3 servers"),
        (K3sFacts(is_wanted=True, problem=Problem("no answer", "", "")), "", "could not tell"),
    ],
)
def test_note_depends_on_the_nodes_that_remain(tmp_path, k3s, containers, words):
    rows = [VmRow(200, "pve1", name, is_container=True, is_running=True) for name in containers]
    context: Any = SimpleNamespace(config=load_lines(tmp_path, ""), pve=SimpleNamespace(cluster_vms=lambda: rows))

    assert words in " ".join(advise_on_reboot(context, Facts((), k3s), ["pve1"], []))


@pytest.mark.parametrize(
    ("lines", "notes"),
    [
        ("SCHEDULE_ON=me@nas", []),
        ("SCHEDULE_ON=root@pve", ["Self-repair pauses while root@pve is off."]),
        ("SCHEDULE_ON=pve", ["Self-repair pauses while pve is off."]),
        (
            "SCHEDULE_ON=pve\nPING_URL=https://ntfy.example/t/n?delay=1h",
            ["Self-repair pauses while pve is off. If that takes long, you get an alert (PING_URL)."],
        ),
    ],
)
def test_note_says_if_the_schedule_stops_with_the_host(tmp_path, lines, notes):
    key = f"ssh-ed25519 AAAAC3NzaC1lZDI1NTE5{'A' * 48} homelab-schedule-01234567"
    context: Any = SimpleNamespace(config=load_lines(tmp_path, f"{lines}\nSCHEDULE_PUBKEY='{key}'"))

    assert advise_on_reboot(context, Facts((), K3sFacts(is_wanted=False)), ["pve"], [])[1:] == notes
