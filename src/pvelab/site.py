"""Owns everything on the emulator's event loop: listeners, downloads, guests and the Proxmox state."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Callable, Coroutine, Mapping
from contextlib import AsyncExitStack
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from pvelab.catalogue import UnknownChoice
from pvelab.clock import LabClock, SharedClock
from pvelab.downloads.openpgp import SigningKey
from pvelab.downloads.qcow2 import qcow2_image
from pvelab.downloads.server import INSTALLER_PATH, Sources
from pvelab.faults import table as faults
from pvelab.guest import ubuntu
from pvelab.guest.external_servers import ExistingServer
from pvelab.guest.guests import Guests, NotRunning
from pvelab.guest.machine import GuestMachine
from pvelab.k3s.cluster import Cluster
from pvelab.k3s.installer import INSTALL_SCRIPT
from pvelab.k3s.release import k3s_binary, kubernetes_minor, release_files, release_of
from pvelab.network.addresses import K3S_PORT, SOURCES_PORT, Network, claim_network
from pvelab.network.credentials import (
    Identity,
    known_hosts,
    new_identity,
    new_image_key,
    node_addresses,
    write_credential_files,
)
from pvelab.network.interception import Traps
from pvelab.network.machines import Machine
from pvelab.network.neighbours import Neighbourhood
from pvelab.network.request_log import RequestLog
from pvelab.network.ssh_forwarding import destination
from pvelab.network.sshd import SshHooks
from pvelab.proxmox.commands.node import equip
from pvelab.proxmox.installation import Blueprint, new_world
from pvelab.proxmox.listeners import NodeListeners
from pvelab.proxmox.rules import power
from pvelab.proxmox.state import Hooks, World
from pvelab.seeds import table as seeds
from pvelab.spec import DAY_S, IMAGE_BYTES, K3S_RELEASES, K3S_VERSION, LabSpec
from pvelab.workstation.env_file import CredentialFiles, environment

Repair = Callable[[], object]
_IMAGE_SEED = 2404
IMAGE_AGE_S = 40 * DAY_S
"""How long before the present the image was built."""


@dataclass(frozen=True, slots=True)
class Setting:
    """The parameters of a `Site`."""

    spec: LabSpec
    folder: Path
    shared: SharedClock | None
    pace: float
    guests: type[Guests] = Guests


@dataclass(slots=True, eq=False)
class Site:
    """The emulator as seen from its event loop. Call `open` once, and then `reset` for each seed."""

    setting: Setting
    log: RequestLog = field(default_factory=RequestLog)
    repairs: list[Repair] = field(default_factory=list)
    failures: list[Exception] = field(default_factory=list)
    traps: Traps = field(default_factory=Traps)
    image: bytes = qcow2_image(IMAGE_BYTES, _IMAGE_SEED)
    image_key: SigningKey = field(default_factory=new_image_key)
    spec: LabSpec = field(init=False)
    network: Network = field(init=False)
    clock: LabClock = field(init=False)
    sources: Sources = field(init=False)
    identity: Identity = field(init=False)
    credentials: CredentialFiles = field(init=False)
    listeners: NodeListeners = field(init=False)
    guests: Guests = field(init=False)
    world: World = field(init=False)
    neighbourhood: Neighbourhood = field(init=False)
    k3s_machines: list[str] = field(default_factory=list)
    """The k3s servers that the seed began with, by name."""
    k3s_addresses: list[str] = field(default_factory=list)
    """Where they were when the seed was done."""
    k3s_settings: dict[str, object] = field(default_factory=dict)
    """What all of them have in their config.yaml."""
    names_ca: bool = True
    """Whether the generated `.env` names the CA of the nodes' certificates."""
    _hooks: SshHooks = field(init=False)
    _before_reinstall: tuple[LabSpec, Identity] | None = None
    _exits: AsyncExitStack = field(default_factory=AsyncExitStack)
    _begun: set[asyncio.Task[None]] = field(default_factory=set)

    async def open(self) -> None:
        """Reserve a network and start the download server. The nodes' listeners open with the first reset.

        Raises NoNetworkFree or OSError. Call `close` even after a failure.
        """
        self.network = claim_network(self.setting.guests.first_octet)
        self._exits.callback(self.network.release)
        self.clock = LabClock(asyncio.get_running_loop(), self.setting.shared, self.setting.pace)
        self.clock.failures = self.failures
        self.sources = Sources(self.setting.folder / "www", self.log.add, self.present)
        await self.sources.start(self.network.sources, SOURCES_PORT)
        self._exits.push_async_callback(self.sources.stop)
        self._hooks = SshHooks(self.traps.on_ssh, self.log.add_ssh, self._connect)
        self._move_to(self.setting.spec)
        self._exits.push_async_callback(self._close_listeners)
        self.guests = self.setting.guests(
            self.clock, self.network, self.setting.folder / "spool", self._hooks, self.log.add_kubernetes
        )
        self._exits.push_async_callback(self.guests.close)
        self.neighbourhood = Neighbourhood(lambda: self.world, lambda: self.guests)
        self._exits.callback(self.clock.forget)

    async def close(self) -> None:
        """Close every socket and give the network back."""
        await self._exits.aclose()

    async def reset(self, spec: LabSpec, seed: str, options: Mapping[str, object]) -> None:
        """Reset to a seed. Raises UnknownChoice or SeedFailed."""
        build, chosen = seeds.SEEDS.choose(seed, options)
        await self._clear()
        if self._before_reinstall:
            await self.listeners.close()
            self._install(*self._before_reinstall)
            self._before_reinstall = None
        if spec.nodes != self.spec.nodes:
            await self.listeners.close()
            self._move_to(spec)
        self.spec = spec
        self._publish()
        self._renew_world()
        if self.guests.can_live_in_the_past:
            self.clock.rewind(seeds.BUILT_BEFORE_S)
        try:
            await build(self, **chosen)
            self._write_kubeconfig()
            self._write_known_hosts()
        finally:
            self.clock.catch_up()
        await self.guests.settled()
        await self.listeners.open()
        self.log.clear()

    async def reinstall(self, spec: LabSpec) -> None:
        """Install an empty Proxmox with new keys and no token, until the next reset. The user's files are kept."""
        self._before_reinstall = self._before_reinstall or (self.spec, self.identity)
        self.listeners.kill_commands()
        await self.listeners.close()
        new = new_identity(spec, self.network, self.image_key)
        self._install(spec, replace(new, person=self.identity.person))
        self._renew_world()
        self.world.tokens.clear()
        await self.listeners.open()

    async def fault(self, name: str, options: Mapping[str, object]) -> None:
        """Inject a fault. Raises UnknownChoice."""
        function, chosen = faults.FAULTS.choose(name, options)
        try:
            await _finished(function(self, **chosen))
        except NotRunning as machine:
            raise UnknownChoice(f"fault {name}: {machine.args[0]} is not on") from None

    async def clear_faults(self) -> None:
        """Undo all faults, newest first."""
        self.traps.clear()
        await self._finish_begun()
        await self.undo_faults(0)

    async def undo_faults(self, kept_count: int) -> None:
        """Undo the newest faults, until `repairs` has this many entries."""
        while len(self.repairs) > kept_count:
            await _finished(self.repairs.pop()())
            power.start_waiting_vms(self.world)  # the fault may have cost the quorum

    def begin(self, work: Coroutine[Any, Any, None]) -> None:
        """Apply a fault in the background, while the request that triggered it continues."""
        task = asyncio.get_running_loop().create_task(work)
        self._begun.add(task)

    async def _finish_begun(self) -> None:
        while self._begun:
            await self._begun.pop()

    def environment(self) -> dict[str, str]:
        """Return the variables of a complete `.env`."""
        found = environment(self.spec, self.network, self.credentials)
        if not self.names_ca:
            del found["PROXMOX_CA_BUNDLE"]
        if not self.k3s_addresses:
            del found["K3S_EXISTING_NODE_IP"]
            return found
        return found | {"K3S_EXISTING_NODE_IP": self.k3s_addresses[0]}

    @property
    def base_url(self) -> str:
        """The URL of the download server."""
        return f"http://{self.network.sources}:{SOURCES_PORT}"

    def outside_server(self, number: int) -> ExistingServer:
        """Describe unmanaged k3s server `number`, counted from 1, with the configured datastore."""
        hostname = self.spec.k3s_servers[number - 1]
        return ExistingServer(
            address=self.network.outside(number),
            version=self.spec.k3s_version,
            binary=k3s_binary(self.spec.k3s_version),
            host_key=self.identity.host_keys[hostname],
            authorized_key=self.identity.person.public_line,
            hostname=hostname,
            datastore=self.spec.datastore,
        )

    def first_server(self) -> GuestMachine:
        """Return the first k3s server. Raises NotRunning or KeyError."""
        return self.guest(self.k3s_machines[0])

    def first_cluster(self) -> Cluster:
        """Return the oldest k3s cluster. Raises StopIteration if there is none."""
        return next(iter(self.guests.clusters.by_hash.values()))

    def machine(self, hostname: str) -> Machine:
        """Return the node, external k3s server or guest with this name. Raises KeyError."""
        return self.world.nodes[hostname] if hostname in self.world.nodes else self.guest(hostname)

    def guest(self, hostname: str) -> GuestMachine:
        """Return the external k3s server or guest with this name. Raises KeyError.

        A running VM comes first, because one that replaces an external server has its name.
        """
        is_running_vm = any(vm.name == hostname and vm.is_running for vm in self.world.vms.values())
        if hostname in self.guests.outsiders and not is_running_vm:
            return self.guests.outside(hostname)
        running_last = sorted(self.world.vms.values(), key=lambda vm: vm.is_running)
        return self.guests.machine_in({vm.name: vm for vm in running_last}[hostname])

    def publish_image(self) -> None:
        """Publish the initial image with its signed checksums, and provide the signing key."""
        self.credentials.image_key_path.write_text(self.image_key.armored)
        self.sources.publish_image(self.spec.image_name, self.image, self.image_key, self.image_built_at)

    @property
    def image_built_at(self) -> float:
        """When the image was published, in Unix seconds."""
        return self.present() - IMAGE_AGE_S

    def present(self) -> float:
        """The current Unix time, even while a seed is running in the past."""
        return self.clock.now() + self.clock.behind_s

    async def _connect(self, machine: Machine, host: str, port: int) -> tuple[str, int]:
        return await destination(self.neighbourhood, self.network, machine, (host, port))

    async def _close_listeners(self) -> None:
        await self.listeners.close()

    async def _clear(self) -> None:
        self.clock.forget()
        self.listeners.kill_commands()
        await self._finish_begun()
        self.repairs.clear()
        self.names_ca = True
        self.k3s_machines.clear()
        self.k3s_addresses.clear()
        self.k3s_settings.clear()
        self.traps.clear()
        await self.guests.clear()

    def _move_to(self, spec: LabSpec) -> None:
        self._install(spec, new_identity(spec, self.network, self.image_key))
        self.credentials = write_credential_files(self.identity, spec, self.network, self.setting.folder)

    def _install(self, spec: LabSpec, identity: Identity) -> None:
        self.spec, self.identity = spec, identity
        self.listeners = NodeListeners(lambda: self.world, self.identity, self.setting.folder / "tls", self._hooks)
        for name, address in node_addresses(spec, self.network).items():
            self.listeners.add(name, address)

    def _publish(self) -> None:
        self.sources.clear()
        self.publish_image()
        self.sources.publish(INSTALLER_PATH, INSTALL_SCRIPT.encode())
        for version in K3S_RELEASES:
            self.sources.publish_release(version, release_files(version))
        in_order = sorted(K3S_RELEASES, key=release_of)
        lines = {"v{}.{}".format(*kubernetes_minor(version)): version for version in in_order}
        self.sources.publish_channels({"stable": K3S_VERSION, "latest": in_order[-1]} | lines)

    def _renew_world(self) -> None:
        blueprint = Blueprint(self.spec, self.network, self.clock, self.setting.folder, self.identity)
        self.world = new_world(blueprint, self.guests)
        self.world.hooks = Hooks(self.traps.on_api, self.log.add_api)
        self.guests.world = self.world
        self.neighbourhood.clear()
        equip(self.world, self.neighbourhood)

    def _write_kubeconfig(self) -> None:
        """Write the external server's admin kubeconfig with its address filled in, if there is such a server.

        Any file that an earlier seed or a program left there is removed.
        """
        self.k3s_addresses[:] = [self.guest(name).address for name in self.k3s_machines]
        path = self.credentials.kubeconfig_path
        path.unlink(missing_ok=True)
        if not self.k3s_addresses:
            return
        address, clusters = self.k3s_addresses[0], self.guests.clusters
        path.touch(mode=0o600)
        path.write_bytes(clusters.kubeconfig(self.first_cluster(), f"https://{address}:{K3S_PORT}"))

    def _write_known_hosts(self) -> None:
        """Write known_hosts, which includes each k3s server because the user has logged in to it before."""
        servers = [self.guest(name) for name in self.k3s_machines]
        lines = {server.address: server.files.read(f"{ubuntu.HOST_KEY}.pub").decode() for server in servers}
        self.credentials.known_hosts_path.write_text(known_hosts(self.identity, self.spec, self.network, lines))


async def _finished(result: object) -> None:
    if inspect.isawaitable(result):
        await result
