"""The commands of a guest answer as Ubuntu's do."""

from __future__ import annotations

import asyncio
import json
import ssl
import subprocess
from pathlib import Path

import pytest

from lab.guest_world import Bench, output, play, shell
from lab.k3s.test_k3s_join import joined_agent, server_up
from pvelab.guest.machine import GuestMachine
from pvelab.kubernetes.kube_pods import new_pod, run_on
from pvelab.kubernetes.kube_table import age
from pvelab.lab import Lab


async def refused(machine: GuestMachine, line: str, user: str = "root") -> tuple[int, str]:
    result = await shell(machine, line, user)
    return result.exit_code, result.err.decode()


def test_systemctl_distinguishes_unknown_inactive_and_active(tmp_path: Path) -> None:
    async def scenario(bench: Bench) -> None:
        machine = await bench.booted(bench.vm())
        assert await output(machine, "systemctl is-active ssh; systemctl is-enabled ssh") == "active\nenabled\n"
        assert (await shell(machine, "systemctl is-active nope")).exit_code == 4
        await output(machine, "systemctl stop cron")
        assert (await shell(machine, "systemctl is-active cron")).exit_code == 3
        assert (await shell(machine, "systemctl is-enabled nope")).out == b"not-found\n"
        assert await refused(machine, "systemctl start nope") == (
            5,
            "Failed to start nope.service: Unit nope.service not found.\n",
        )
        assert await refused(machine, "systemctl enable nope") == (
            1,
            "Failed to enable unit: Unit file nope.service does not exist.\n",
        )
        assert (await refused(machine, "systemctl stop ssh", user="ubuntu"))[0] == 1
        shown = await output(machine, "systemctl show -p UnitFileState,ActiveState,LoadState nope")
        assert shown == "LoadState=not-found\nActiveState=inactive\n"
        assert await refused(machine, "systemctl hibernate") == (1, "Unknown command verb 'hibernate'.\n")

    play(tmp_path, scenario)


def test_disabled_unit_does_not_start_at_the_next_boot(tmp_path: Path) -> None:
    async def scenario(bench: Bench) -> None:
        vm = bench.vm()
        machine = await bench.booted(vm)
        said = await shell(machine, "systemctl disable --now cron")
        assert said.err == b'Removed "/etc/systemd/system/multi-user.target.wants/cron.service".\n'
        bench.guests.power_off(vm)
        machine = await bench.booted(vm)
        assert await output(machine, "systemctl show -p ActiveState --value cron") == "inactive\n"

    play(tmp_path, scenario)


def test_unit_whose_program_is_missing_fails_in_a_loop(tmp_path: Path) -> None:
    async def scenario(bench: Bench) -> None:
        machine = await bench.booted(bench.vm())
        unit = b"[Service]\nExecStart=/opt/nothing\nRestart=on-failure\nRestartSec=5s\n"
        machine.files.provide("/etc/systemd/system/own.service", unit)
        assert (await shell(machine, "systemctl start own")).exit_code == 1
        await bench.passes(12)
        shown = await output(machine, "systemctl show -p Result,NRestarts,ExecMainStatus,SubState own")
        assert shown == "Result=exit-code\nNRestarts=2\nExecMainStatus=203\nSubState=auto-restart\n"
        assert "Failed to locate executable /opt/nothing" in await output(machine, "journalctl -u own -o cat -n 20")

    play(tmp_path, scenario)


def test_counter_of_restarts_is_kept_until_the_next_process_runs(tmp_path: Path) -> None:
    """It is kept even longer if the service is restarted between two attempts. systemd 256 changed this."""
    counter = "systemctl show -p NRestarts --value k3s"

    async def scenario(bench: Bench) -> None:
        machine = await server_up(bench)
        await output(machine, "mv /usr/local/bin/k3s /root/k3s; systemctl restart --no-block k3s")
        await bench.passes(15)
        assert await output(machine, f"{counter}; systemctl restart --no-block k3s; {counter}") == "2\n2\n"
        await output(machine, "mv /root/k3s /usr/local/bin/k3s")
        await bench.passes(30)
        assert await output(machine, f"{counter}; systemctl restart --no-block k3s; {counter}") == "3\n3\n"
        await bench.passes(4)
        assert await output(machine, counter) == "0\n"
        await output(machine, "mv /usr/local/bin/k3s /root/k3s; systemctl restart --no-block k3s")
        await bench.passes(15)
        assert await output(machine, f"{counter}; systemctl reset-failed k3s; {counter}") == "2\n0\n"

    play(tmp_path, scenario)


def test_journal_is_shown_by_unit_lines_and_time(tmp_path: Path) -> None:
    async def scenario(bench: Bench) -> None:
        vm = bench.vm()
        await bench.booted(vm)
        bench.guests.power_off(vm)
        machine = await bench.booted(vm)
        line = "journalctl --no-pager -o cat -u cron"
        started = "Started cron.service - Regular background program processing daemon."
        assert (await output(machine, line)).splitlines().count(started) == 2
        assert (await output(machine, f"{line} -n 1")) == f"{started}\n"
        assert await output(machine, f"{line} --since @{bench.clock.now():.3f}") == "-- No entries --\n"
        assert (await output(machine, f"{line} --since @{bench.clock.now() - 600}")).count(started) == 2
        assert (await refused(machine, f"{line} --since tomorrow"))[0] == 1
        assert (await refused(machine, f"{line} -n many"))[0] == 1
        assert await refused(machine, "journalctl --frobnicate") == (
            1,
            "journalctl: unrecognized option 'frobnicate'\n",
        )

    play(tmp_path, scenario)


def test_ip_hostname_and_clock_are_those_of_the_guest(tmp_path: Path) -> None:
    async def scenario(bench: Bench) -> None:
        machine = await bench.booted(bench.vm(name="k3s-vm-pve1"))
        shown = json.loads(await output(machine, "ip -j -4 addr show"))
        assert [one["addr_info"][0]["local"] for one in shown] == ["127.0.0.1", machine.address]
        assert (await output(machine, "ip route")).startswith("default via ")
        assert await output(machine, "hostname; uname -m") == "k3s-vm-pve1\nx86_64\n"
        assert "PRETTY_NAME" in await output(machine, "cat /etc/os-release")

    play(tmp_path, scenario)


def test_server_answers_from_outside_with_the_clusters_certificate(tmp_path: Path) -> None:
    async def scenario(bench: Bench) -> None:
        existing = await server_up(bench)
        await bench.guests.settled()
        url = f"https://{existing.address}:6443"
        curl = await asyncio.to_thread(
            subprocess.run,
            ["curl", "-sk", "-w", "%{http_code} ", f"{url}/ping", f"{url}/version", f"{url}/db/info"],
            capture_output=True,
            text=True,
            check=True,
            timeout=20,
        )
        assert curl.stdout.startswith("pong200 ")
        assert [curl.stdout.count(f'"code": {code}') for code in (401, 403)] == [1, 1]
        trust = ssl.create_default_context(cadata=bench.cluster.ca_pem.decode())
        _, writer = await asyncio.open_connection(existing.address, 6443, ssl=trust)
        writer.close()
        await writer.wait_closed()

    play(tmp_path, scenario)


def test_curl_in_a_guest_reaches_servers_and_gives_curls_exit_codes(tmp_path: Path) -> None:
    async def scenario(bench: Bench) -> None:
        existing = await server_up(bench)
        machine = await bench.booted(bench.vm())
        await bench.guests.settled()
        url = f"https://{existing.address}:6443"
        assert await output(machine, f"curl -sk {url}/ping") == "pong"
        assert (await output(machine, f"curl -ski {url}/version")).startswith("HTTP/1.1 401")
        assert await output(machine, f"curl -sko /dev/null {url}/version") == ""
        assert (await refused(machine, f"curl {url}/ping {url}/cacerts"))[0] == 2
        assert (await refused(machine, f"curl -sS {url}/ping"))[0] == 60
        assert (await refused(machine, f"curl -sSk https://{bench.network.outside(9)}:6443/ping"))[0] == 7
        assert (await refused(machine, "curl -sS https://get.k3s.io"))[0] == 6
        assert (await refused(machine, f"curl -sfk {url}/version"))[0] == 22
        members = await output(existing, "curl -sk https://127.0.0.1:6443/db/info")
        assert [member["name"][:10] for member in json.loads(members)["members"]] == ["k3s-server"]

    play(tmp_path, scenario)


def test_kubectl_drain_names_the_pods_that_stand_in_its_way(tmp_path: Path) -> None:
    async def scenario(bench: Bench) -> None:
        existing = await server_up(bench)
        await joined_agent(bench)
        for name, owner in (("daemon", "DaemonSet"), ("web", "ReplicaSet"), ("alone", "")):
            pod = new_pod(name, "default", owner, f"{name}-owner")
            run_on(pod, bench.cluster.store.get("nodes", "agent"), bench.clock.now())
            bench.cluster.store.create("pods", pod)
        code, said = await refused(existing, "k3s kubectl drain agent")
        assert code == 1
        assert "cannot delete DaemonSet-managed Pods (use --ignore-daemonsets to ignore): default/daemon" in said
        assert "cannot delete Pods that declare no controller (use --force to override): default/alone" in said
        said = await output(existing, "k3s kubectl drain agent --ignore-daemonsets --force")
        assert "evicting pod default/web\npod/alone evicted\npod/web evicted\n" in said
        left = await output(existing, "k3s kubectl get pods --field-selector spec.nodeName=agent -o name")
        assert left == "pod/daemon\n"

    play(tmp_path, scenario)


def test_k3s_saves_etcd_and_names_what_it_does_not_know(tmp_path: Path) -> None:
    async def scenario(bench: Bench) -> None:
        existing = await server_up(bench)
        saved = await shell(existing, "k3s etcd-snapshot save --name homelab")
        assert saved.exit_code == 0 and b"level=info" in saved.err
        assert "homelab-k3s-server-" in await output(existing, "ls /var/lib/rancher/k3s/server/db/snapshots")
        assert await refused(existing, "k3s frobnicate") == (3, "No help topic for 'frobnicate'\n")

    play(tmp_path, scenario)


@pytest.mark.parametrize(
    ("seconds", "shown"),
    [
        (5, "5s"),
        (119, "119s"),
        (125, "2m5s"),
        (700, "11m"),
        (11_000, "3h3m"),
        (100_000, "27h"),
        (260_000, "3d"),
        (900_000, "10d"),
    ],
)
def test_ages_are_short_as_kubectl_writes_them(seconds: int, shown: str) -> None:
    assert age("2025-01-01T00:00:00Z", 1_735_689_600 + seconds) == shown


def test_guest_reports_its_address_and_those_that_k3s_has_created(lab: Lab) -> None:
    lab.reset("healthy")
    shown = json.loads(lab.shell("k3s-vm-pve3", "ip -j -4 addr show"))
    found = {link["ifname"]: link["addr_info"][0]["local"] for link in shown}

    assert list(found) == ["lo", "eth0", "flannel.1", "cni0"]
    assert found["eth0"].startswith(lab.network.guest_prefix)
    assert found["cni0"].startswith("10.42.")
