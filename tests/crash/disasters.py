"""Restores or damages k3s servers, and does only what the alert and `status` say. See `scripts/bench --disasters`."""

from __future__ import annotations

import itertools
import json
import re
import shlex
from typing import NamedTuple

import pytest

from crash.arena import Arena
from crash.hints import HEALTHY, OFFERS, find_hints
from support.direct import send_requests_directly
from support.laptop_rules import list_broken_commands, list_computers, list_hidden_problems
from support.quick_start import QuickStart
from support.scenarios.world import k3s
from support.server_faults import START_ADVICE, Server

ETCD = "/var/lib/rancher/k3s/server/db/etcd"
PHOTO = "/var/lib/rancher/k3s/storage/photo"
COPIES = ("snapshot", "nightly", "replica")
DAMAGES = {
    "deleted": f"rm -rf {ETCD}",
    "database": f"cp /etc/hostname {ETCD}/member/snap/db",
    "log": f"cp /etc/hostname {ETCD}/member/wal/*",
}
MAX_STEPS = 8
HOSTS = ("pve1", "pve2", "pve3")
INLINE_COMMAND = re.compile(r": (?=(?:homelab|qm|kubectl|ssh)\b)")
"""A notification has each command on the line of its hint."""
LOOKS = ("ssh ", "homelab ssh ", "homelab status", "homelab logs", "homelab schedule")


class Disaster(NamedTuple):
    """What happens to the servers on the hosts with these numbers. `kind` is one of COPIES or DAMAGES."""

    servers: int
    kind: str
    hosts: tuple[int, ...]
    is_started: bool = True

    def __str__(self) -> str:
        hosts = "+".join(map(str, self.hosts))
        return f"{self.kind}-{hosts}-of-{self.servers}-{'started' if self.is_started else 'off'}"


def list_disasters() -> list[Disaster]:
    choices = ((1, (1,)), (3, (1,)), (3, (3,)), (3, (1, 2)), (3, (1, 2, 3)))
    combinations = itertools.product(choices, COPIES, (False, True))
    restored = [Disaster(servers, kind, hosts, is_started) for (servers, hosts), kind, is_started in combinations]
    return restored + [Disaster(servers, kind, hosts) for (servers, hosts) in choices[:3] for kind in DAMAGES]


def strike(arena: Arena, disaster: Disaster) -> None:
    """Let the disaster happen in a home whose schedule runs on the owner's computer."""
    _begin(arena, disaster)
    assert arena.homelab("--cron").exit_code == 0
    _damage(arena, disaster)


def _begin(arena: Arena, disaster: Disaster) -> None:
    arena.begin("self-founded", {"servers": disaster.servers})
    for host in (1, 2, 3):
        arena.lab.shell(_name(host), f"mkdir -p {PHOTO}")
    _write(arena, "backed-up")


def _damage(arena: Arena, disaster: Disaster) -> str:
    """Let the disaster happen, and return the newest write that still exists when homelab is first asked."""
    lab = arena.lab
    if disaster.kind in DAMAGES:
        _write(arena, "latest")
        damage = DAMAGES[disaster.kind]
        lab.shell(_name(disaster.hosts[0]), f"systemctl stop k3s; {damage}; systemctl start --no-block k3s")
        arena.pass_time(120)
        return "latest" if disaster.servers > 1 or disaster.kind == "log" else "backed-up"
    ways_back = {}
    for host in disaster.hosts:
        _write(arena, f"copy-{host}")
        ways_back[host] = _copy(arena, disaster.kind, host)
    _write(arena, "latest")
    for host, line in ways_back.items():
        lab.shell(f"pve{host}", f"qm stop {99 + host}; {line}")
    for host in disaster.hosts if disaster.is_started else ():
        lab.shell(f"pve{host}", f"qm start {99 + host}")
        arena.pass_time(60)
    arena.pass_time(120)
    if len(disaster.hosts) < disaster.servers:
        return "latest"
    return "copy-2" if disaster.is_started and disaster.servers == 3 else f"copy-{disaster.servers}"  # 2 outvote 1


def _copy(arena: Arena, kind: str, host: int) -> str:
    """Copy a running VM, and return the command that brings the copy back."""
    node, vmid = f"pve{host}", 99 + host
    if kind == "nightly":
        dump = re.findall(r"/var/lib/vz/dump/\S+?\.vma", arena.lab.shell(node, f"vzdump {vmid} --storage local"))[0]
        return f"qmrestore {dump} {vmid} --force 1"
    arena.lab.shell(node, f"qm snapshot {vmid} copy")
    # A replica has old disks and the current configuration, with the vmgenid that the user is told to renew.
    renewal = f"; qm delsnapshot {vmid} copy; qm set {vmid} --vmgenid 1" if kind == "replica" else ""
    return f"qm rollback {vmid} copy{renewal}"


def _write(arena: Arena, name: str) -> None:
    document = f'{{"kind": "ConfigMap", "metadata": {{"name": "{name}", "namespace": "default"}}}}'
    arena.lab.shell(_name(1), f"echo '{document}' | kubectl create -f -")


def _name(host: int) -> str:
    return f"k3s-vm-pve{host}"


def recover(arena: Arena, disaster: Disaster, *, is_schedule_first: bool = True) -> str:
    """Play the disaster in the quick start's home, and return what went wrong, or "".

    With `is_schedule_first`, the schedule finds the disaster before the owner does.
    """
    _begin(arena, disaster)
    with pytest.MonkeyPatch.context() as patch, QuickStart(arena.lab, arena.clock, arena.home, patch=patch) as home:
        send_requests_directly(patch)
        home.start_from(None)
        assert [run.exit_code for run in home.tick()] == [0]
        newest = _damage(arena, disaster)
        alert = _wait_for_alert(home) if is_schedule_first else ""
        wrong = _check_alert(home, alert) if is_schedule_first else ""
        return (
            wrong
            or _follow_hints(arena, home, alert)
            or check_schedule(home)  # its run accepts restored servers whose data is identical
            or _check_cluster(arena, disaster, newest)
        )


def _wait_for_alert(home: QuickStart) -> str:
    home.tick(12, every=6)
    return "\n".join(message.text for message in home.taken())


def _check_alert(home: QuickStart, text: str) -> str:
    """Return the rules that the laptop breaks after the schedule has found the disaster."""
    computers = list_computers(home)
    wrong = [*list_broken_commands(text, *computers), *list_hidden_problems(*computers)]
    return "\n".join([*wrong, text, *(computer("status")[1] for computer in computers)]) if wrong else ""


def check_schedule(home: QuickStart) -> str:
    """Return the evidence if self-repair is not back after the recovery."""
    runs = home.tick()
    status = home.laptop("status", "--json")
    is_back = [run.exit_code for run in runs] == [0] and json.loads(status.out)["self_repair"]["state"] == "on"
    return "" if is_back else "\n".join(["Self-repair is not back:", *(run.text for run in runs), status.text])


def _follow_hints(arena: Arena, home: QuickStart, alert: str) -> str:
    """Follow the alert, `status` and each command that fails, until `status` is content. Return what went wrong, or "".

    Only a printed hint starts a run.
    """
    transcript = [alert]
    tried: set[str] = set()
    advice = INLINE_COMMAND.sub(r":\n  ", alert)
    for _ in range(MAX_STEPS):
        status = home.laptop("--env", home.env, "status")
        transcript.append(f"$ homelab status\n{status.text}")
        if status.exit_code == 0 and HEALTHY.search(status.text):
            return ""

        advice = f"{advice}\n{OFFERS.sub('', status.text)}"
        if START_ADVICE.search(advice) and any(Server(arena.lab, arena.clock, host).is_restarting for host in HOSTS):
            return "\n".join([*transcript, "The advice starts a k3s that systemd is already restarting."])

        words, advice = _follow(arena, advice, tried), ""
        if words is not None:
            ended = home.laptop("--env", home.env, *words, *["--yes"] * ("restore" in words or "rebuild" in words))
            transcript.append(f"$ homelab {' '.join(words)}\n{ended.text}")
            advice = ended.text[ended.text.find("error: ") :] if ended.exit_code else ""
            tried = tried if ended.exit_code else set()
        arena.pass_time(60)
    return "\n".join(transcript)


def _check_cluster(arena: Arena, disaster: Disaster, newest: str) -> str:
    """Return the state of the cluster, unless all its members agree on the newest data."""
    lab = arena.lab
    cluster = k3s(lab)
    found = (
        [node["ready"] for node in cluster["nodes"].values()],
        list(cluster["members"].values()),
        cluster["diverged"],
        f"configmap/{newest}" in lab.shell(_name(1), "kubectl get configmaps -n default -o name").split(),
        [vm["config"]["vmgenid"] in vm["config"]["description"] for vm in lab.snapshot()["vms"].values()],
        {lab.shell(_name(host), f"ls -d {PHOTO}").strip() for host in (1, 2, 3)},
    )
    wanted = ([True] * 3, ["voter"] * disaster.servers, [], True, [True] * 3, {PHOTO})
    return "" if found == wanted else f"The cluster has {found}, and not {wanted}."


def _follow(arena: Arena, text: str, tried: set[str]) -> list[str] | None:
    """Run the suggested commands up to the first one of homelab that changes something, and return its arguments."""
    for hint in find_hints(text):
        if hint in tried or hint.startswith(LOOKS):
            continue
        tried.add(hint)
        program, *words = shlex.split(hint)
        if program == "homelab":
            return words
        arena.lab.shell(f"pve{int(words[1]) - 99}" if program == "qm" else _name(2), hint)
        arena.pass_time(60)
    return None
