"""The k3s servers with which a seed starts: their number, datastore and location."""

from __future__ import annotations

import secrets
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING

import yaml

from pvelab.admin import Admin
from pvelab.catalogue import UnknownChoice
from pvelab.guest import ubuntu
from pvelab.k3s.clusters import new_authorities
from pvelab.k3s.settings import CONFIG_FILE, DATA_FOLDER
from pvelab.network.addresses import K3S_PORT
from pvelab.spec import MOST_SERVERS

if TYPE_CHECKING:
    from pvelab.guest.external_servers import ExistingServer
    from pvelab.guest.machine import GuestMachine
    from pvelab.site import Site

DATASTORES = ("etcd", "sqlite", "mysql", "postgres")
_ENDPOINTS = {
    "mysql": "mysql://k3s:canary-db@tcp(db.example:3306)/k3s",
    "postgres": "postgres://k3s:canary-db@db.example:5432/k3s",
}
PLACES = ("outside", "vm")
VIRTUAL = ("", "named", "unnamed")
_ADDRESS_SECONDS = 30.0


@dataclass(frozen=True, slots=True)
class K3sServers:
    """The initial servers. `datastore` is one of DATASTORES, and `where` is outside Proxmox or in unmanaged VMs.

    `flags` has settings for each config.yaml, as name=value separated by +. `vip` adds a virtual address, which is
    either `named` or `unnamed` in their certificates.
    """

    servers: int = 1
    datastore: str = ""
    where: str = "outside"
    flags: str = ""
    vip: str = ""

    def check(self) -> None:
        """Raises UnknownChoice."""
        if not 1 <= self.servers <= MOST_SERVERS:
            raise UnknownChoice(f"servers={self.servers}: give 1 to {MOST_SERVERS}")
        if self.datastore not in ("", *DATASTORES):
            raise UnknownChoice(f"datastore={self.datastore}: the lab emulates {', '.join(DATASTORES)} only")
        if self.datastore == "sqlite" and self.servers > 1:
            raise UnknownChoice("datastore=sqlite: k3s on SQLite has one server")
        if self.where not in PLACES:
            raise UnknownChoice(f"where={self.where}: give {' or '.join(PLACES)}")
        if self.vip not in VIRTUAL:
            raise UnknownChoice(f"vip={self.vip}: give named or unnamed")

    def settings(self, virtual_address: str) -> dict[str, object]:
        """What every server's config.yaml holds."""
        pairs = [text.partition("=") for text in self.flags.split("+") if text]
        if any(not sign for _, sign, _ in pairs):
            raise UnknownChoice(f"flags={self.flags}: write name=value, + between them")
        found: dict[str, object] = {name: yaml.safe_load(value) for name, _, value in pairs}
        return found | ({"tls-san": [virtual_address]} if self.vip == "named" else {})


async def set_up(site: Site, plan: K3sServers) -> None:
    """Create the cluster, and join the other servers one at a time until all are Ready voters.

    Raises UnknownChoice, SeedFailed.
    """
    plan.check()
    datastore = plan.datastore or site.spec.datastore
    settings = plan.settings(site.network.virtual)
    if datastore in _ENDPOINTS:
        settings["datastore-endpoint"] = _ENDPOINTS[datastore]
    site.k3s_settings = settings
    for number, name in enumerate(site.spec.k3s_servers[: plan.servers], start=1):
        joining = await _joining(site) if number > 1 else {}
        if datastore in _ENDPOINTS:  # shared by all servers, which do not join one another
            joining = {"token": joining["token"]} if joining else {}
        config = yaml.safe_dump(settings | joining) if settings or joining else ""
        server = replace(site.outside_server(number), datastore=datastore, config=config, joins=bool(joining))
        site.k3s_machines.append(name)
        await (Admin(site).start_existing(server) if plan.where == "outside" else _start_in_vm(site, server, number))
    if plan.vip:
        site.guests.clusters.route_virtual_address(site.network.virtual, site.first_server().address)
    await Admin(site).wait_for_pods()


async def _joining(site: Site) -> dict[str, object]:
    first = site.first_server()
    folder = site.k3s_settings.get("data-dir", DATA_FOLDER)
    token = await Admin(site).shell(first, f"cat {folder}/server/token")
    return {"server": f"https://{first.address}:{K3S_PORT}", "token": token.strip()}


async def _start_in_vm(site: Site, server: ExistingServer, number: int) -> None:
    """Create an unmanaged VM with a static address, and install k3s with its script."""
    admin, nodes = Admin(site), site.spec.nodes
    address = f"ip={server.address}/16,gw={site.network.gateway}"
    vm = await admin.create_vm(nodes[(number - 1) % len(nodes)], name=server.hostname, ipconfig0=address)
    await admin.grow_and_start(vm, site.spec.disk_size)
    await admin.wait_for_boot(vm)
    base = f"/nodes/{vm.node}/qemu/{vm.vmid}/status"
    ubuntu.keep_host_key(site.guests.machine_in(vm).disk, server.host_key)
    await admin.task("POST", f"{base}/stop")
    await admin.task("POST", f"{base}/start")
    await admin.wait(_ADDRESS_SECONDS)
    await install_server(site, site.guests.machine_in(vm), server)


async def install_server(site: Site, machine: GuestMachine, server: ExistingServer) -> None:
    """Run the install script for a server on a machine, and wait until its Node is Ready and votes."""
    admin = Admin(site)
    if server.config:
        machine.files.provide(CONFIG_FILE, server.config.encode(), mode=0o600)
    founds_etcd = server.datastore == "etcd" and not server.joins
    await admin.install_k3s(machine, "server --cluster-init" if founds_etcd else "server")
    await admin.wait_for_member(machine.hostname, is_server=True)


def write_kubeconfig(site: Site, kind: str) -> Path:
    """Write a kubeconfig for the first k3s server, and return its path. Raises UnknownChoice."""
    cluster, address = site.first_cluster(), f"https://{site.k3s_addresses[0]}:{K3S_PORT}"
    if kind == "token":
        token = secrets.token_urlsafe(48)
        cluster.admin_tokens.add(token)
        content = site.guests.clusters.kubeconfig(cluster, address, token)
    elif kind == "foreign":
        content = new_authorities(cluster.founded_at - 1).kubeconfig(address)
    else:
        raise UnknownChoice(f"kubeconfig {kind!r}: give foreign or token; others were retired")
    path = site.setting.folder / f"kubeconfig-{kind}"
    path.touch(mode=0o600)
    path.write_bytes(content)
    return path
