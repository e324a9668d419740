"""For random edits of `.env`, a run changes exactly what `plan` lists, and the next plan is empty.

To cover another setting, add its values to `list_choices`, and read it from the emulator in `read_values`.
"""

from __future__ import annotations

import json
import random

import pytest

from pvelab.lab import Lab
from support.scenarios.harness import Homelab
from support.scenarios.taints import list_taints
from support.scenarios.virtual_ip import with_keepalived
from support.scenarios.world import all_ready, k3s

VMS = ("k3s-vm-pve1", "k3s-vm-pve2", "k3s-vm-pve3")
Value = tuple[str, str, str]
"""A VM, the subject of a change, and a value."""


OWN_FLAGS = ("--tls-san", "--server=", "--token=")
"""homelab manages these itself. The first server gets the last two with any change of k3s."""


def list_choices(lab: Lab) -> dict[str, list[str]]:
    """Return the values that each key can get. An empty one removes the key."""
    labels = ["", "disk=ssd", "disk=hdd,gpu=", "rack=2"]
    taints = ["", "gpu=a:NoSchedule", "gpu=b:NoSchedule,slow=:PreferNoSchedule", "gpu=a:NoExecute"]
    return {
        "K3S_TAINTS_2": taints,
        "K3S_TAINTS_3": taints,
        "K3S_LABELS_1": labels,
        "K3S_LABELS_3": labels,
        "K3S_SERVER_ARGS": ["", "--disable traefik", "--disable-kube-proxy", "--disable traefik --embedded-registry"],
        "K3S_AGENT_ARGS": ["", "--debug", "--debug --kubelet-arg max-pods=200"],
        "K3S_VIP": ["", lab.network.guest(200), lab.network.guest(201)],
    }


def read_values(lab: Lab) -> set[Value]:
    """Return what each VM runs with, without asking homelab."""
    values = set()
    sharing = with_keepalived(lab)
    for node in json.loads(lab.shell(VMS[0], "kubectl get nodes -o json"))["items"]:
        name = node["metadata"]["name"]
        _, *arguments = json.loads(node["metadata"]["annotations"]["k3s.io/node-args"])
        found = {
            "label": [f"{key}={value}" for key, value in node["metadata"]["labels"].items()],
            "taint": list_taints(node),
            "k3s flag": [flag for flag in spell_flags(arguments) if not flag.startswith(OWN_FLAGS)],
            "server flag": k3s(lab)["fetched_flags"].get(name, []),
            "virtual IP": read_virtual_ips(lab, name, arguments) if name in sharing else [],
        }
        values |= {(name, subject, text) for subject, texts in found.items() for text in texts}
    return {value for value in values if "homelab/k3s-args" not in value[2]}


def spell_flags(arguments: list[str]) -> list[str]:
    flags = f" {' '.join(arguments)}".split(" --")[1:]
    return [f"--{flag.replace(' ', '=', 1).removesuffix('=true')}" for flag in flags]


def read_virtual_ips(lab: Lab, name: str, arguments: list[str]) -> list[str]:
    """Return the addresses that both keepalived and the certificate have."""
    config = lab.shell(name, "cat /etc/rancher/homelab/keepalived.conf")
    return [address for address in list_choices(lab)["K3S_VIP"] if address in arguments and address in config]


def read_k3s_starts(lab: Lab) -> set[tuple[str, str]]:
    show = "systemctl show -p InvocationID --value"
    return {(name, lab.shell(name, f"{show} k3s; {show} k3s-agent")) for name in VMS}


def list_changes(homelab: Homelab, *words: str, **settings: str) -> list[dict[str, str]]:
    run = homelab(*words, "--json", **settings)
    assert run.exit_code == 0, run.text
    return [{"vm": node["vm"], **change} for node in json.loads(run.out)["nodes"] for change in node["changes"]]


@pytest.mark.parametrize(("seed", "servers", "rounds"), [(1, 1, 6), (2, 3, 2)])
def test_run_changes_exactly_what_the_plan_lists(lab: Lab, homelab: Homelab, seed: int, servers: int, rounds: int):
    lab.reset("self-founded", servers=servers)
    generator = random.Random(seed)
    choices = list_choices(lab)
    settings = dict.fromkeys(choices, "")

    for _ in range(rounds):
        for key in generator.sample(sorted(choices), generator.randint(1, len(choices))):
            settings[key] = generator.choice([value for value in choices[key] if value != settings[key]])
        before = read_values(lab)
        starts = read_k3s_starts(lab)

        planned = list_changes(homelab, "plan", **settings)
        reported = list_changes(homelab, "--yes", **settings)

        after = read_values(lab)
        restarted = {name for name, _ in read_k3s_starts(lab) - starts}
        assert after - before == {(one["vm"], one["subject"], one["new"]) for one in planned if one["new"]}, settings
        assert before - after == {(one["vm"], one["subject"], one["old"]) for one in planned if one["old"]}, settings
        assert restarted == {one["vm"] for one in planned if one["impact"] == "k3s_restart"}, settings
        assert sorted(map(str, reported)) == sorted(map(str, planned))
        assert list_changes(homelab, "plan", **settings) == []
        assert all_ready(lab)
