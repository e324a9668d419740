"""The ways in which popular tools install k3s. They differ in units, scripts, and the places of flags and token."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING

import yaml

from pvelab.guest.systemd import ADMIN_FOLDER
from pvelab.k3s.installer import BINARY, KUBECTL
from pvelab.k3s.kube_vip import KubeVip, build_daemon_set
from pvelab.k3s.release import k3s_binary
from pvelab.k3s.settings import CONFIG_FILE
from pvelab.network.addresses import K3S_PORT

if TYPE_CHECKING:
    from pvelab.admin import Admin
    from pvelab.guest.machine import GuestMachine

TOKEN_FILE = "/etc/rancher/k3s/cluster-token"
_UNIT = """[Unit]
Description=Lightweight Kubernetes
After=network-online.target

[Service]
Type=notify
ExecStart={command}
KillMode=process
Restart=always
RestartSec=5s

[Install]
WantedBy=multi-user.target
"""
_OWN_KILLALL = b"#!/bin/sh\n# Written by an Ansible role.\npvelab-k3s-killall\n"


@dataclass(frozen=True, slots=True)
class Target:
    """A machine that is to get k3s. `token` is empty for the first server, whose address is `first_address`."""

    machine: GuestMachine
    is_server: bool
    has_etcd: bool
    first_address: str
    token: str

    @property
    def is_first(self) -> bool:
        return not self.token

    @property
    def url(self) -> str:
        return f"https://{self.first_address}:{K3S_PORT}"

    @property
    def cluster_flag(self) -> str:
        """The flag with which it creates or finds its cluster."""
        if not self.is_first:
            return f"--server {self.url}"
        return "--cluster-init" if self.has_etcd else ""

    @property
    def token_flag(self) -> str:
        return f"--token {self.token}" if self.token else ""

    @property
    def token_variable(self) -> str:
        return f"K3S_TOKEN={self.token}" if self.token else ""


async def _install_by_hand(admin: Admin, target: Target) -> None:
    """The install script with everything on its command line, as in most guides."""
    flags = f"{target.cluster_flag} {target.token_flag}"
    words = f"server {flags} --disable servicelb" if target.is_server else f"agent {flags}"
    await admin.install_k3s(target.machine, words)


async def _install_like_k3s_ansible(admin: Admin, target: Target) -> None:
    """k3s-io/k3s-ansible: `--server` is in the unit, and the token in its environment file."""
    role = f"server --tls-san {target.first_address}" if target.is_server else "agent"
    words = f"{role} --data-dir /var/lib/rancher/k3s {target.cluster_flag}"
    await admin.install_k3s(target.machine, words, target.token_variable)


async def _install_like_k3sup(admin: Admin, target: Target) -> None:
    """k3sup: the flags are in the unit, and the token and the server's URL in its environment file."""
    server = f"server {target.cluster_flag} --tls-san {target.machine.address} --disable servicelb"
    words = server if target.is_server else "agent --node-label tier=worker"
    variables = "" if target.is_first else f"K3S_URL={target.url} {target.token_variable}"
    await admin.install_k3s(target.machine, words, variables)


async def _install_like_xanmanning(admin: Admin, target: Target) -> None:
    """xanmanning's role: every unit is called k3s, the binary is a link, and the token has a file of its own."""
    files = target.machine.files
    version = admin.site.spec.k3s_version
    files.provide(f"{BINARY}-{version}", k3s_binary(version), mode=0o755)
    for link in (BINARY, KUBECTL):
        files.make_link(link, f"{BINARY}-{version}")
    files.provide("/usr/local/bin/k3s-killall.sh", _OWN_KILLALL, mode=0o700)

    config: dict[str, object] = {"disable": ["servicelb"]} if target.is_server else {"node-label": ["tier=worker"]}
    words = "server" if target.is_server else "agent"
    if not target.is_first:
        files.provide(TOKEN_FILE, f"{target.token}\n".encode(), mode=0o600)
        words += f" --server {target.url} --token-file {TOKEN_FILE}"
    elif target.has_etcd:
        config["cluster-init"] = True
    files.provide(CONFIG_FILE, yaml.safe_dump(config, explicit_start=True).encode())
    await _start_unit(admin, target.machine, "k3s", f"{words} --config {CONFIG_FILE}")


async def _install_like_techno_tim(admin: Admin, target: Target) -> None:
    """Techno Tim's playbook: there are no scripts, and agents join as k3s-node through the address of kube-vip."""
    machine = target.machine
    virtual = admin.site.network.virtual
    card = machine.hardware.nics[0].name
    flags = f"--flannel-iface={card} --node-ip={machine.address}"
    machine.files.provide(BINARY, k3s_binary(admin.site.spec.k3s_version), mode=0o755)
    if not target.is_server:
        words = f"agent --server https://{virtual}:{K3S_PORT} {target.token_flag} {flags}"
        await _start_unit(admin, machine, "k3s-node", words)
        return

    # A server is told about its cluster only for its first start. Its lasting unit has no --server and no token.
    words = f"server {flags} --tls-san {virtual} --disable servicelb"
    machine.files.make_link(KUBECTL, BINARY)
    await _start_unit(admin, machine, "k3s", f"{words} {target.cluster_flag} {target.token_flag}")
    await admin.wait_for_member(machine.name, is_server=True)
    await _start_unit(admin, machine, "k3s", words)
    if target.is_first:
        admin.site.first_cluster().store.create("daemonsets", build_daemon_set(virtual, card))
        admin.site.guests.clusters.start_kube_vip(KubeVip(virtual, machine.surroundings.machines))


async def _start_unit(admin: Admin, machine: GuestMachine, name: str, words: str) -> None:
    machine.files.provide(f"{ADMIN_FOLDER}/{name}.service", _UNIT.format(command=f"{BINARY} {words}").encode())
    await admin.shell(machine, f"systemctl daemon-reload && systemctl enable {name} && systemctl restart {name}")


LAYOUTS: Mapping[str, Callable[[Admin, Target], Awaitable[None]]] = {
    "script": _install_by_hand,
    "techno-tim": _install_like_techno_tim,
    "xanmanning": _install_like_xanmanning,
    "k3s-ansible": _install_like_k3s_ansible,
    "k3sup": _install_like_k3sup,
}
