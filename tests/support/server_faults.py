"""Ways to break a k3s server from inside its VM, each with a pattern for the words that name its true cause."""

import re
import socket
from collections.abc import Callable
from typing import NamedTuple

import paramiko
import pytest
import urllib3

from pvelab.lab import Lab
from pvelab.network.listener import Listener
from support.clock import SteppingClock
from support.scenarios.world import power_off, vm_on

K3S = "/var/lib/rancher/k3s"
CONFIG = "/etc/rancher/k3s/config.yaml"
SHORT_WAIT_S = 0.01
NO_BOOT = "hang|not responding|boot"
START_ADVICE = re.compile(r"systemctl (start|enable --now)( --no-block)? k3s")


class Server(NamedTuple):
    """The server on one host."""

    lab: Lab
    clock: SteppingClock
    host: str

    @property
    def name(self) -> str:
        return f"k3s-vm-{self.host}"

    @property
    def is_restarting(self) -> bool:
        """Whether systemd is restarting its k3s, so that advice to start it cannot help."""

        def look(world) -> bool:
            machines = (world.guests.machine_if_on(vm) for vm in world.vms.values() if vm.name == self.name)
            units = (machine.systemd.units.get("k3s.service") for machine in machines if machine)
            return any(unit and unit.active == "activating" and unit.restarts > 0 for unit in units)

        return self.lab.look(look)


Step = Callable[[Server], object]


def _fault(name: str, **options: object) -> Step:
    return lambda server: server.lab.fault(name, machine=server.name, **options)


def _on_data_disk(name: str) -> Step:
    def inject(server: Server) -> None:
        server.lab.fault(name, volume=vm_on(server.lab, server.host)[1]["config"]["scsi20"].partition(",")[0])

    return inject


def _edit(line: str) -> Step:
    lines = f"systemctl stop k3s; {line}; sync; systemctl start --no-block k3s || true"
    return lambda server: server.lab.shell(server.name, lines)


def _on_host(line: str) -> Step:
    return lambda server: server.lab.shell(server.host, line.format(vmid=vm_on(server.lab, server.host)[0]))


def _break_os(server: Server) -> None:
    server.lab.fault("broken-system", vm=server.name)


def _fill_os_disk(server: Server) -> None:
    async def fill(admin) -> None:
        usage = admin.site.guest(server.name).files.usage("/")
        usage.mounted.other_bytes += usage.available_bytes

    server.lab.as_admin(fill)


def _cut_power(server: Server) -> None:
    revive = server.lab.lasting_fault("node-down", node=server.host)
    server.clock.advance(300)
    revive()


_reboot = _on_host("qm reboot {vmid}")
SERVER_FAULTS: dict[str, tuple[str, list[Step]]] = {
    "os-broken-by-crash": (NO_BOOT, [_break_os, lambda server: power_off(server.lab, server.host)]),
    "os-broken-by-power-cut": (NO_BOOT, [_break_os, _cut_power]),
    "os-broken-by-update": (NO_BOOT, [_break_os, _reboot]),
    "starved-with-agent": ("out of memory", [_fault("starved", agent="answers")]),
    "k3s-stopped": ("stopped|start k3s", [lambda server: server.lab.shell(server.name, "systemctl stop k3s")]),
    "binary-missing": ("binary is missing", [_edit("rm /usr/local/bin/k3s")]),
    "config-syntax": (r"config\.yaml", [_edit(f"echo 'tls-san: [oops' >> {CONFIG}")]),
    "config-flag": ("unknown flag", [_edit(f"echo 'kubelet-arg: [max-pod=200]' >> {CONFIG}")]),
    "memory-cgroup": ("cgroup", [_fault("k3s-trouble", kind="memory-cgroup"), _reboot]),
    "containerd": ("containerd", [_fault("k3s-trouble", kind="containerd"), _reboot]),
    "apparmor": ("CreateContainerError", [_fault("k3s-trouble", kind="apparmor"), _reboot]),
    "boot-without-route": ("default route", [_fault("no-default-route"), _reboot]),
    "certificates": ("certificate", [lambda server: server.clock.advance(366 * 24 * 3600)]),
    "start-with-full-os-disk": ("OS disk.* is full", [_fill_os_disk, _edit("true")]),
    "start-with-full-data-disk": ("data disk.* is full", [_on_data_disk("data-disk-full"), _edit("true")]),
    "start-with-read-only-disk": ("read-only|cannot write", [_fault("read-only-disk"), _edit("true")]),
    "boot-with-damaged-disk": ("file system check", [_on_data_disk("data-disk-damaged"), _cut_power]),
    "boot-with-unreadable-disk": ("data disk", [_on_data_disk("data-disk-unreadable"), _cut_power]),
    "boot-without-data-disk": (
        "detached",
        [_on_host("qm shutdown {vmid}; qm set {vmid} --delete scsi20; qm start {vmid}")],
    ),
    "etcd-damaged": ("damaged", [_edit(f"echo torn > {K3S}/server/db/etcd/member/snap/db"), _cut_power]),
    "etcd-deleted": ("lost its (etcd )?data", [_edit(f"rm -r {K3S}/server/db/etcd")]),
}


def break_server(server: Server, fault: str) -> None:
    for step in SERVER_FAULTS[fault][1]:
        step(server)


def shorten_waits_for_stalled_ports(patch: pytest.MonkeyPatch) -> None:
    """Let a client give up at once on a port that will never reply, since it waits in real time. Others keep theirs."""
    listeners: list[Listener] = []
    stall, start_client = Listener.stall, paramiko.Transport.start_client

    def is_stalled(address: tuple[str, int]) -> bool:
        return any(one.is_hanging and (one.address, one.port) == address for one in listeners)

    def hurry(connect):
        def connect_in_a_hurry(address, *args, **options):
            connection = connect(address, *args, **options)
            if is_stalled(address):
                connection.settimeout(SHORT_WAIT_S)
            return connection

        return connect_in_a_hurry

    def start_in_a_hurry(transport, timeout):
        """After a timeout, paramiko just returns too. Only a VM whose agent is silent is reached through a tunnel."""
        is_tunnel = isinstance(transport.sock, paramiko.Channel)
        if not (any(one.is_hanging for one in listeners) if is_tunnel else is_stalled(transport.getpeername())):
            start_client(transport, timeout=timeout)

    patch.setattr(
        Listener, "stall", lambda listener, **options: listeners.append(listener) or stall(listener, **options)
    )
    patch.setattr(paramiko.Transport, "start_client", start_in_a_hurry)
    for module in (socket, urllib3.util.connection):
        patch.setattr(module, "create_connection", hurry(module.create_connection))
