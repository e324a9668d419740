"""The emulated k3s responds like a real one. Each recorded case is replayed, or skipped for a stated reason."""

from __future__ import annotations

import shlex
from collections.abc import Awaitable, Callable, Mapping
from pathlib import Path

import pytest

from lab.guest_world import VERSION, Bench, output, play, shell
from lab.k3s.test_k3s_join import install, server_up
from pvelab.guest.machine import GuestMachine
from pvelab.k3s.release import commit_of
from replay.k3s import in_the_lab, k3s_cases, missing_lines
from replay.matching import differences, text_differences

CASES = k3s_cases()
Machines = dict[str, GuestMachine]
Stage = Callable[[Bench], Awaitable[Machines]]
TOKEN = "/var/lib/rancher/k3s/server/node-token"
CONFIG = "/etc/rancher/k3s/config.yaml"


async def one_server(bench: Bench) -> Machines:
    """One server, and a second machine that acts as a client."""
    server = await server_up(bench)
    return {"server": server, "stranger": await bench.booted(bench.vm(104, "k3s-vm-pve5"))}


def refused(role: str = "server", datastore: str = "etcd", **settings: str) -> Stage:
    """A machine is to join, and k3s has been started there with these settings."""

    async def stage(bench: Bench) -> Machines:
        server = await server_up(bench, datastore)
        if "learner" in settings:
            bench.cluster.etcd.add_learner("k3s-vm-pve4-12345678", bench.network.outside(4))
        token = (await output(server, f"cat {TOKEN}")).strip()
        bootstrap = (await output(server, "k3s token create")).strip() if "bootstrap" in str(settings) else ""
        given = {"server": f"https://{server.address}:6443", "token": token, **settings}
        lines = [f"{name}: {text}" for name, text in given.items() if name != "learner"]
        machine = await bench.booted(bench.vm(101, "k3s-vm-pve2"))
        config = "\n".join(lines).format(nobody=bench.network.outside(3), bootstrap=bootstrap)
        await install(bench, machine, role, config.replace("node_name", "node-name"))
        await bench.passes(20 if "learner" in settings else 7.5)
        return {"server": server, "joined-server": machine, "agent": machine}

    return stage


async def three_machines(bench: Bench) -> Machines:
    """Two servers and an agent."""
    server = await server_up(bench)
    second, agent = await bench.booted(bench.vm(101, "k3s-vm-pve2")), await bench.booted(bench.vm(102, "k3s-vm-pve3"))
    for machine, role in ((second, "server"), (agent, "agent")):
        await install(bench, machine, role)
        await bench.passes(60)
    return {"server": server, "joined-server": second, "agent": agent}


def after(*lines: str, on: str = "server", seconds: float = 15) -> Stage:
    """Two servers and an agent, after these commands ran on one of them. Its journal starts with them."""

    async def stage(bench: Bench) -> Machines:
        machines = await three_machines(bench)
        for machine in machines.values():
            machine.journal.entries.clear()
        for line in lines:
            await output(machines[on], line)
        await bench.passes(seconds)
        return machines

    return stage


async def restarted_by_itself(bench: Bench) -> Machines:
    """An agent that systemd restarted five times until its binary was restored, and that a user now restarts."""
    machines = await three_machines(bench)
    await output(machines["agent"], "mv /usr/local/bin/k3s /root/k3s; systemctl restart --no-block k3s-agent")
    await bench.passes(22)
    await output(machines["agent"], "mv /root/k3s /usr/local/bin/k3s")
    await bench.passes(60)
    await output(machines["agent"], "systemctl restart --no-block k3s-agent")
    await bench.clock.sleep(0.1)
    return machines


def wiped(*, has_token: bool = True) -> Stage:
    """A server of which a snapshot and the token are left."""

    async def stage(bench: Bench) -> Machines:
        server, data = await server_up(bench), "/var/lib/rancher/k3s/server"
        await output(server, f"k3s etcd-snapshot save; cp {data}/token /root/token; systemctl stop k3s")
        name = (await output(server, f"ls {data}/db/snapshots")).strip()
        snapshot = server.files.read(f"{data}/db/snapshots/{name}")
        server.files.write("/root/saved", snapshot)
        server.files.write("/root/cut", snapshot[:-100])
        await output(server, f"rm -rf {data}")
        if has_token:
            await output(server, f"mkdir -p {data}; cp /root/token {data}/token")
        return {"server": server}

    return stage


ONE, ALL = one_server, three_machines
WITHOUT_PASSWORD = "rm /etc/rancher/node/password"
PLAYED: Mapping[str, Stage] = {
    "k3s.uid": ONE,
    "k3s.cacerts.stranger": ONE,
    "k3s.db_info.two": ALL,
    "k3s.config.stranger": ONE,
    "k3s.config.server_token": ONE,
    "k3s.config.wrong_password": ONE,
    "k3s.server_bootstrap.stranger": ONE,
    "k3s.show.active": ONE,
    "k3s.show.auto_restart": refused(datastore="sqlite"),
    "k3s.version": ONE,
    "k3s.token.create": ONE,
    "k3s.token.delete": ONE,
    "k3s.token.delete_missing": ONE,
    "k3s.etcd_snapshot.save": ONE,
    "k3s.refused.other_cluster": refused(token=f"K10{'0' * 64}::server:x"),
    "k3s.refused.bootstrap_token": refused(token="{bootstrap}"),
    "k3s.refused.sqlite": refused(datastore="sqlite"),
    "k3s.refused.duplicate_name": refused(node_name="k3s-server"),
    "k3s.refused.closed_port": refused(server="https://{nobody}:6443"),
    "k3s.refused.learner": refused(learner="yes"),
    "k3s.agent.show_waiting": refused("agent", token="wrong"),
    "k3s.agent.kubectl": ALL,
    "k3s.removed.kubectl": after("k3s kubectl delete node k3s-vm-pve2"),
    "k3s.no_quorum.kubectl": after("systemctl stop k3s"),
    "k3s.no_quorum.db_info": after("systemctl stop k3s"),
    "k3s.no_quorum.log": after("systemctl stop k3s", on="joined-server"),
    "k3s.reset.running": ALL,
    "k3s.restore.no_token": wiped(has_token=False),
    "k3s.restore.no_file": wiped(),
    "k3s.restore.cut_off": wiped(),
    "k3s.restore.wrong_token": wiped(),
    "k3s.rebuilt.agent": after(f"{WITHOUT_PASSWORD}; systemctl restart --no-block k3s-agent", on="agent"),
    "k3s.rebuilt.agent_password": after("systemctl restart --no-block k3s-agent", on="agent"),
    "k3s.starting.apiserver": after("systemctl restart --no-block k3s", seconds=6),
    "k3s.restarts.stopping": restarted_by_itself,
    "k3s.rebuilt.server_bare": after(f"rm {CONFIG}; systemctl restart --no-block k3s", on="joined-server"),
}
NOT_PLAYED = {
    "k3s.nodes.json": "a Node of the lab has fewer fields",
    "k3s.nodes.agent": "a Node of the lab has fewer fields",
    "k3s.joining.node_without_role": "a Node of the lab has fewer fields",
    "k3s.data_disk.absent.kubectl": "these machines have no data disk; a story of the tool has one",
    "k3s.nodes.three": "ages differ",
    "k3s.rebuilt.agent.secret_deleted": "ages differ",
    "k3s.lease": "a Lease of the lab has fewer fields",
    "k3s.etcd_snapshot.list": "the lab lists no snapshots",
    "k3s.crash.log": "the lab has no older copy of etcd's data",
    "k3s.server_bootstrap.server_token": "the lab has no keys to give away",
}


@pytest.mark.parametrize("name", PLAYED)
def test_recorded_case_of_k3s(name: str, tmp_path: Path) -> None:
    case = CASES[name]

    async def scenario(bench: Bench) -> None:
        machines = await PLAYED[name](bench)
        await bench.guests.settled()
        server = machines["server"]
        names = {"v1.22.5+k3s1": VERSION, "c2ea4524": commit_of(VERSION), "go1.19.8": "go1.24.6"}
        names |= {"k3s-vm-pve1": "k3s-server", "10.77.0.81": server.address, "10.77.0.83": bench.network.outside(3)}
        names |= {"10.77.0.82": machines["joined-server"].address} if "joined-server" in machines else {}
        if "<PASSWORD>" in str(case.argv):
            names["<PASSWORD>"] = bench.cluster.tokens.server_password
        if name == "k3s.token.delete":
            names["<TOKEN-ID>"] = (await output(server, "k3s token create")).partition("::")[2].partition(".")[0]
        ran = await shell(machines[case.machine], in_the_lab(shlex.join(case.argv), names), user="ubuntu")
        out, err = (text.decode().replace("\r\n", "\n") for text in (ran.out, ran.err))
        expected = in_the_lab(case.out, names), in_the_lab(case.err, names)
        assert ran.exit_code == case.exit_code, (out, err)
        if "journalctl" in case.argv or case.err.startswith(("time=", "{", "panic: ")):
            assert not missing_lines(expected[0], out) + missing_lines(expected[1], err)
            return
        if "-sik" in case.argv:  # what the headers say, in any order
            (head, body), (own_head, own_body) = (text.partition("\n\n")[::2] for text in (expected[0], out))
            said, own = ({one for one in text.splitlines() if "Date: " not in one} for text in (head, own_head))
            assert not differences(sorted(said), sorted(own))
            expected, out = (body, expected[1]), own_body
        assert not [*text_differences(expected[0], out, "stdout"), *text_differences(expected[1], err, "stderr")]

    play(tmp_path, scenario)


def test_every_recorded_case_is_replayed_or_has_a_reason_to_be_skipped() -> None:
    assert {name for name, case in CASES.items() if case.is_of_today} == {*PLAYED, *NOT_PLAYED}
