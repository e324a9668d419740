"""K3S_VIP with real keepalived, systemd and VRRP. Proxmox and k3s are emulated, and flannel is only its subnet file.

It takes several minutes, so CI does not run it. To run it and see the measured gaps:

    scripts/real-guests stories tests/e2e/k3s/test_virtual_ip_on_real_linux.py -n0 -s
"""

from __future__ import annotations

import base64
import json
import shlex
import ssl
import sys
import threading
import time
from collections.abc import Callable
from contextlib import closing, suppress
from http.client import HTTPException, HTTPSConnection
from itertools import pairwise
from pathlib import Path
from urllib.parse import urlsplit

import pytest
import yaml

from pvelab.lab import Lab
from real.container import route_to_guests
from real.k3s import K3sPlayer
from support.scenarios.harness import Homelab
from support.scenarios.on_real_linux import succeeds
from support.scenarios.virtual_ip import holders, kubeconfig_url, scanned_changes, with_keepalived
from support.scenarios.world import address, ready_members, vm_on

pytestmark = pytest.mark.skipif("not config.getoption('--real-guests')")

SERVERS = {"k3s-vm-pve1", "k3s-vm-pve2", "k3s-vm-pve3"}
MAX_GAP_S = 10
STALL_S = 20
CLIENT_KEY = "/var/lib/rancher/k3s/server/tls/client-admin.key"
POLL_INTERVAL_S = 0.1
CONNECT_TIMEOUT_S = 0.5
READ_TIMEOUT_S = 2.0
ADDRESSES = "/proc/1/net/fib_trie"
VRRP_LISTENER = Path(__file__).parents[3] / "src/homelab/guest/files/listen_vrrp.py"


def tls_context(file: Path) -> ssl.SSLContext:
    """Return a TLS context with the CA and the client certificate of a kubeconfig."""
    document = yaml.safe_load(file.read_text())
    user = document["users"][0]["user"]
    pem = file.with_name("client.pem")
    pem.write_bytes(b"\n".join(base64.b64decode(user[f"client-{part}-data"]) for part in ("certificate", "key")))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    ca = base64.b64decode(document["clusters"][0]["cluster"]["certificate-authority-data"])
    context.load_verify_locations(cadata=ca.decode())
    context.load_cert_chain(pem)
    return context


def is_ready(url: str, context: ssl.SSLContext) -> bool:
    """Return whether /readyz answers with 200 on a new connection."""
    connection = HTTPSConnection(urlsplit(url).netloc, timeout=CONNECT_TIMEOUT_S, context=context)
    with suppress(OSError, HTTPException), closing(connection):
        connection.connect()
        connection.sock.settimeout(READ_TIMEOUT_S)
        connection.request("GET", "/readyz")
        with connection.getresponse() as response:
            return response.status == 200
    return False


def longest_gap_s(file: Path, action: Callable[[], object]) -> float:
    """Return the longest time without an answer from /readyz at the kubeconfig's URL, during and after the action."""
    context = tls_context(file)
    url = kubeconfig_url(file)
    answered_at = [time.monotonic()]
    is_over = threading.Event()

    def poll() -> None:
        answers_left = 20
        deadline = float("inf")
        while answers_left and time.monotonic() < deadline:
            if is_ready(url, context):
                answered_at.append(time.monotonic())
                answers_left -= is_over.is_set()
            if is_over.is_set():
                deadline = min(deadline, time.monotonic() + 60)
            time.sleep(POLL_INTERVAL_S)
        answered_at.append(time.monotonic())

    client = threading.Thread(target=poll)
    client.start()
    try:
        action()
    finally:
        is_over.set()
        client.join()
    return max(later - earlier for earlier, later in pairwise(answered_at))


def test_api_stays_reachable_and_k3s_never_starts_with_the_address(lab: Lab, homelab: Homelab, monkeypatch, capsys):
    lab.reset("bare")
    vip = lab.network.guest(200)
    route_to_guests(lab.network, vip)
    starts_with_vip: list[bool] = []
    serve = K3sPlayer.serve

    async def serve_and_record(player, process, reader):
        own_addresses = player.guest.files.read(ADDRESSES).decode().split()
        assert player.guest.address in own_addresses
        starts_with_vip.append(vip in own_addresses)
        await serve(player, process, reader)

    monkeypatch.setattr(K3sPlayer, "serve", serve_and_record)
    succeeds(homelab, "create-cluster", K3S_VIP=vip, K3S_EXISTING_NODE_IP=None)
    settings = {"K3S_VIP": vip, "K3S_EXISTING_NODE_IP": ",".join(address(lab, name) for name in sorted(SERVERS))}
    file = homelab.home / "kubeconfig"
    assert kubeconfig_url(file) == f"https://{vip}:6443"
    gaps = {}

    def settled_holder() -> str:
        lab.wait_until(lambda: ready_members(lab) == with_keepalived(lab) == SERVERS and len(holders(lab, vip)) == 1)
        time.sleep(6)  # until the others have passed their health check
        (name,) = holders(lab, vip)
        return name

    def measure(title: str, action: Callable[[str], object]) -> None:
        name = settled_holder()
        gaps[title] = longest_gap_s(file, lambda: action(name))
        with capsys.disabled():
            sys.stdout.write(f"\n{title}: longest gap {gaps[title]:.1f} s, {name} -> {holders(lab, vip)}")
            sys.stdout.flush()

    holder = settled_holder()
    other = min(SERVERS - {holder})
    assert vip in lab.shell(holder, f"cat {ADDRESSES}").split()
    listen = f"python3 -c {shlex.quote(VRRP_LISTENER.read_text())} {address(lab, other)} 3"
    assert json.loads(lab.shell(other, listen)) == [[address(lab, holder), 200, [vip]]]
    assert scanned_changes(lab, holder) == set()
    status = json.loads(homelab("status", "--json", **settings).out)
    assert status["virtual_ip"]["held_by"] == [holder]

    def stop(name: str) -> None:
        lab.power_off(vm_on(lab, name.removeprefix("k3s-vm-"))[0])

    def new_os_by(command: str) -> Callable[[str], None]:
        def action(name: str) -> None:
            vmid, _ = vm_on(lab, name.removeprefix("k3s-vm-"))
            old_disk = lab.system_disk(vmid)
            succeeds(homelab, command, name, **settings)
            assert lab.system_disk(vmid) != old_disk

        return action

    def restart_after(line: str) -> Callable[[str], None]:
        def action(name: str) -> None:
            count = len(starts_with_vip)
            lab.shell(name, line)
            lab.wait_until(lambda: len(starts_with_vip) > count)

        return action

    def fail_checks(name: str) -> None:
        lab.shell(name, f"mv {CLIENT_KEY} {CLIENT_KEY}.away")
        time.sleep(STALL_S)
        lab.shell(name, f"mv {CLIENT_KEY}.away {CLIENT_KEY}")
        assert holders(lab, vip) == [name]

    def cordon(name: str) -> None:
        lab.shell(name, f"k3s kubectl cordon {name}")
        lab.wait_until(lambda: name not in holders(lab, vip))
        lab.shell(name, f"k3s kubectl uncordon {name}")

    crash = "systemctl kill --signal=KILL k3s"
    measure("checks failed", fail_checks)
    measure("cordoned", cordon)
    measure("k3s stopped", restart_after("systemctl stop k3s; systemctl start --no-block k3s"))
    measure("stopped", stop)
    succeeds(homelab, STOPPED_VM="start", **settings)
    measure("rebuilt", new_os_by("--replace"))
    measure("renewed", new_os_by("renew"))
    measure("k3s crashed", restart_after(crash))
    measure("keepalived killed, k3s crashed", restart_after(f"systemctl kill --signal=KILL homelab-vip; {crash}"))
    measure("keepalived frozen, k3s crashed", restart_after(f"systemctl kill --signal=STOP homelab-vip; {crash}"))
    leftover = f"systemctl stop k3s; ip address add {vip}/32 dev eth0 label eth0:vip; systemctl start --no-block k3s"
    measure("address left behind", restart_after(leftover))

    holder = settled_holder()
    check = f"sh /var/lib/homelab/check-vip.sh /var/lib/rancher/k3s flannel {holder} /dev/null; echo $?"
    assert lab.shell(holder, f"{check}; touch /run/homelab-k3s-started; {check}").split() == ["0", "1"]
    succeeds(homelab, **settings | {"K3S_VIP": None})

    with capsys.disabled():
        sys.stdout.write(f"\nk3s started {len(starts_with_vip)} times, {sum(starts_with_vip)} with the address\n")
    assert holders(lab, vip) == []
    assert not any(starts_with_vip)
    assert max(gaps.values()) < MAX_GAP_S, gaps
