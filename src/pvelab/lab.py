"""`Lab`, the interface for starting, resetting, breaking and inspecting the emulator, which has its own thread."""

from __future__ import annotations

import asyncio
import shutil
import tempfile
import threading
import time
from collections.abc import Callable, Coroutine, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from types import TracebackType
from typing import Any, ClassVar, Self, TypeVar

from pvelab.admin import Admin, SeedFailed
from pvelab.clock import SharedClock
from pvelab.guest.guests import Guests
from pvelab.guest.ubuntu import PACKAGES
from pvelab.network.addresses import FIRST_PREFIX, Network
from pvelab.network.interception import Arrival, Listener
from pvelab.network.request_log import Request
from pvelab.proxmox.rules import configs, drives, power
from pvelab.proxmox.state import Action, Token, World
from pvelab.seeds import k3s_servers
from pvelab.seeds import table as seeds
from pvelab.seeds.homelab_vms import HOURLY_JOB
from pvelab.site import Setting, Site
from pvelab.snapshot import Vitals, read_guest, read_vitals, snapshot
from pvelab.spec import (
    GIB,
    K3S_VERSION,
    LOCAL,
    LOCAL_LVM,
    LOCAL_ZFS,
    PACE_DEMO,
    PACE_TEST,
    VMDATA,
    LabSpec,
    NodeSpec,
    StorageSpec,
    nodes_called,
)
from pvelab.workstation.env_file import OF_THE_HOME, PORTS_AND_TRUST, dotenv_text

__all__ = [
    "GIB",
    "HOURLY_JOB",
    "K3S_VERSION",
    "LOCAL",
    "LOCAL_LVM",
    "LOCAL_ZFS",
    "PACE_DEMO",
    "PACKAGES",
    "VMDATA",
    "Action",
    "Arrival",
    "Lab",
    "LabBroken",
    "LabSpec",
    "NodeSpec",
    "NotSettled",
    "Request",
    "SeedFailed",
    "StorageSpec",
    "Vitals",
    "dotenv_text",
    "nodes_called",
]
"""The public interface for tests and programs. The rest of the package is internal."""

T = TypeVar("T")
_LEAST_PATIENCE_S = 2.0
"""The shortest real time after which wait_until gives up, if the clock is not shared."""
_LOOK_EVERY_S = 0.25
"""The polling interval of wait_until, in simulated seconds."""


class LabBroken(Exception):
    """The emulator itself has failed, as opposed to a request to it."""


class NotSettled(AssertionError):
    """A condition did not become true before the timeout."""


class Lab:
    """An emulated Proxmox VE cluster and its environment, confined to loopback addresses and one directory."""

    _guests: ClassVar[type[Guests]] = Guests
    """What runs in the VMs; the project's tests also put real Linux there."""
    _patience_s: ClassVar[float] = 60.0
    """The real time after which a call on the emulator's event loop counts as stuck."""

    def __init__(
        self,
        spec: LabSpec | None = None,
        folder: Path | None = None,
        clock: SharedClock | None = None,
        pace: float = PACE_TEST,
    ) -> None:
        self._own_folder = folder is None
        self.folder = (folder or Path(tempfile.mkdtemp(prefix="pvelab-"))).resolve()
        self._clock, self._pace = clock, pace
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, name="pvelab", daemon=True)
        self._spec = spec or LabSpec()
        self._site = Site(Setting(self._spec, self.folder, clock, pace, self._guests))

    def start(self, seed: str = "fresh", **options: object) -> None:
        """Open all sockets and build the seed's state. Raises UnknownChoice, NoNetworkFree or OSError."""
        self.folder.mkdir(parents=True, exist_ok=True)
        self._thread.start()
        try:
            self._run(self._site.open())
            self.reset(seed, **options)
        except BaseException:
            self.stop()
            raise

    def stop(self) -> None:
        """Close all sockets, stop the thread, and remove the directory if it is temporary. Raises LabBroken."""
        try:
            self._run(self._site.close())
        finally:
            self._end()
        self._check()

    def _end(self) -> None:
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join(timeout=self._patience_s)
        self._loop.close()
        if self._own_folder:
            shutil.rmtree(self.folder, ignore_errors=True)

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.stop()

    @property
    def spec(self) -> LabSpec:
        """The description of the emulated nodes."""
        return self._site.spec

    @property
    def network(self) -> Network:
        """The emulator's addresses."""
        return self._site.network

    @property
    def env(self) -> dict[str, str]:
        """The variables of a complete `.env` for this emulator."""
        return self._site.environment()

    @property
    def connection_env(self) -> dict[str, str]:
        """The part of `env` that, as environment variables, redirects a `.env` for real hosts to the emulator."""
        prefix = self.network.prefix
        return {name: value for name, value in self.env.items() if name in PORTS_AND_TRUST or prefix in value}

    @property
    def env_before_init(self) -> dict[str, str]:
        """The part of `env` that `homelab init` needs in order to write the first `.env`."""
        return {name: value for name, value in self.env.items() if not OF_THE_HOME.fullmatch(name)}

    def readdressed(self, text: str) -> str:
        """Replace addresses in the default network, 127.10.0.0/16, with those of this emulator."""
        return text.replace(FIRST_PREFIX, self.network.prefix)

    @property
    def k3s_servers(self) -> dict[str, str]:
        """The addresses of the seed's initial k3s servers, by name. The first is K3S_EXISTING_NODE_IP."""
        return dict(zip(self._site.k3s_machines, self._site.k3s_addresses, strict=True))

    def kubeconfig(self, kind: str) -> Path:
        """Write a kubeconfig for the first k3s server, and return its path.

        `kind` is `token` for an admin token, or `foreign` for a cluster that no longer exists. Raises UnknownChoice.
        """
        return self.look(lambda _: k3s_servers.write_kubeconfig(self._site, kind))

    def write_env(self, path: Path, **overrides: str | None) -> Path:
        """Write a complete `.env` that only its owner can read. An override of None omits the variable."""
        values: Mapping[str, str | None] = {**self.env, **overrides}
        path.touch(mode=0o600)
        path.write_text(dotenv_text({name: value for name, value in values.items() if value is not None}))
        return path

    def reset(self, seed: str = "fresh", **options: object) -> None:
        """Reset to a seed, and clear all faults and the request log. Sockets and certificates are reused if possible.

        The nodes are those of the original spec, unless the seed needs others. With any seed, the option `k3s_version`
        chooses its cluster's release. Raises UnknownChoice, or LabBroken if the emulator has failed since the last
        reset.
        """
        self._check()
        spec = replace(self._spec, k3s_version=str(options.pop("k3s_version", self._spec.k3s_version)))
        self._run(self._site.reset(seeds.spec_for(seed, spec), seed, options))

    def fault(self, name: str, /, **options: object) -> None:
        """Inject a fault. Raises UnknownChoice."""
        self._run(self._site.fault(name, options))

    @contextmanager
    def passing_fault(self, name: str, /, **options: object) -> Iterator[None]:
        """Inject a fault of a machine for the length of the block. Earlier faults stay."""
        kept_count = len(self._site.repairs)
        self.fault(name, **options)
        yield
        self._run(self._site.undo_faults(kept_count))

    def lasting_fault(self, name: str, /, **options: object) -> Callable[[], None]:
        """Inject a fault that `clear_faults` does not undo, such as a broken OS. Return the function that does."""
        kept_count = len(self._site.repairs)
        self.fault(name, **options)
        repairs = self._site.repairs[kept_count:]
        del self._site.repairs[kept_count:]

        def undo() -> None:
            others_count = len(self._site.repairs)
            self._site.repairs.extend(repairs)
            self._run(self._site.undo_faults(others_count))

        return undo

    def clear_faults(self) -> None:
        """Undo all faults, and remove the listeners that `on_request` added."""
        self._run(self._site.clear_faults())

    def on_request(self, listener: Listener) -> None:
        """Call a function just before each request is executed, until the faults are cleared.

        The function may use the emulator while the request waits. It can return an Action to apply to the request.
        """

        def heard(arrival: Arrival) -> Action | None:
            try:
                return listener(arrival)
            except Exception as failure:
                self._site.failures.append(failure)
                raise

        self.look(lambda _: self._site.traps.listeners.append(heard))

    @contextmanager
    def listening(self, listener: Listener) -> Iterator[None]:
        """Like `on_request`, but only for the length of the block. Faults stay."""
        kept_count = len(self._site.traps.listeners)
        self.on_request(listener)
        try:
            yield
        finally:
            del self._site.traps.listeners[kept_count:]

    def later(self, seconds: float, happens: Callable[[], object]) -> None:
        """Call a function after this many simulated seconds. It may use the emulator."""

        async def happen() -> None:
            await asyncio.to_thread(happens)

        self.look(lambda world: world.clock.after(seconds, happen))

    def power_off(self, *vmids: int) -> None:
        """Stop VMs without a Proxmox task, as when QEMU exits or the guest shuts itself down."""

        def switch_off(world: World) -> None:
            for vmid in vmids:
                power.switch_off(world, world.vms[vmid])

        self.look(switch_off)

    def slow_shutdowns(self, seconds: float) -> None:
        """Let every guest take this long to obey a shutdown."""
        self.look(lambda world: setattr(world.timings, "acpi_s", seconds))

    def system_disk(self, vmid: int) -> str:
        """Return the volume of a VM's first boot disk, ignoring pending changes, or an empty string."""

        def find(world: World) -> str:
            config = world.vms[vmid].config
            option = drives.boot_disk(world, config)
            return drives.parse(world, option, config[option])["file"] if option else ""

        return self.look(find)

    def move_vm(self, vmid: int, node: str) -> None:
        """Move a VM's configuration to another node, as a migration does."""

        def move(world: World) -> None:
            vm = world.vms[vmid]
            world.pve.remove(configs.file_path(vm))
            vm.node = node
            configs.save(world, vm)

        self.look(move)

    def accept_token(self, text: str) -> None:
        """Add an API token, given as USER!NAME=SECRET, with all privileges of its user."""
        user, _, rest = text.partition("!")
        name, _, secret = rest.partition("=")
        token = Token(user, name, secret, is_separated=False)
        self.look(lambda world: world.tokens.update({token.tokenid: token}))

    def asked_privileges(self, user: str) -> set[frozenset[str]]:
        """Return the permission checks for a user, each as the set of privileges of which any one suffices."""
        return self.look(lambda world: set(world.asked_privileges.get(user, ())))

    def files(self, machine: str) -> dict[str, int]:
        """Return the size in bytes of every file on a machine, which is named as for `shell`."""
        return self.look(lambda _: self._site.machine(machine).files.sizes())

    def pod_network(self, vmid: int) -> str:
        """Return the network in which the pods of a VM have their addresses, or an empty string if it runs none."""
        machine = self.look(lambda world: self._site.guests.machine_if_on(world.vms[vmid]))
        return machine.pod_network if machine else ""

    def read_volume(self, volume: str, path: str) -> bytes:
        """Read a file from a data disk, such as vmdata:102/vm-102-disk-1.raw, whether or not it is attached.

        Raises KeyError if the disk does not exist, and OSError if the file does not.
        """

        def read(_: World) -> bytes:
            files = self._site.guests.data_on(volume).files
            if files is None:
                raise FileNotFoundError(path)
            return files.read(path)

        return self.look(read)

    def publish(self, path: str, content: bytes | None) -> None:
        """Replace a file on the download server until the next reset. None removes it."""
        sources = self._site.sources
        self.look(lambda _: sources.withdraw(path) if content is None else sources.publish(path, content))

    def shell(self, machine: str, line: str) -> str:
        """Run a command line as root on a node, guest or external k3s server, and return its output.

        `machine` is a host name. Raises SeedFailed if the command fails, and KeyError if no such machine is running.
        """
        return self.as_admin(lambda admin: admin.shell(self._site.machine(machine), line))

    def as_admin(self, work: Callable[[Admin], Coroutine[Any, Any, T]]) -> T:
        """Run a coroutine with the `Admin` that builds the seeds."""
        return self._run(work(Admin(self._site)))

    @property
    def requests(self) -> list[Request]:
        """All requests since the last reset."""
        return self.look(lambda _: list(self._site.log.entries))

    @property
    def writes(self) -> list[Request]:
        """The requests that change something in Proxmox, a guest or k3s."""
        return self.look(lambda _: self._site.log.writes)

    def snapshot(self) -> dict[str, Any]:
        """Return the current state as plain data, for comparisons."""
        return self.look(lambda world: snapshot(world, self._site.guests.clusters.left))

    def guest(self, name: str) -> dict[str, Any]:
        """Return the network and the k3s processes of a running guest as plain data. Raises KeyError."""
        return self.look(lambda _: read_guest(self._site.guest(name)))

    def vitals(self) -> Vitals:
        """Return who uses the disks and who votes in etcd. Unlike a snapshot, this is cheap enough for each request."""
        return self.look(lambda world: read_vitals(world, self._site.guests))

    def look(self, question: Callable[[World], T]) -> T:
        """Run a function on the emulator's thread, where it may read and change the state. Calls may be nested."""
        if threading.current_thread() is self._thread:
            return question(self._site.world)

        async def ask() -> T:
            return question(self._site.world)

        return self._run(ask())

    def wait_until(self, condition: Callable[[], object], timeout_s: float = 120.0) -> None:
        """Advance simulated time until the condition holds. Raises NotSettled.

        `timeout_s` is simulated time. In scaled real time, the wait lasts at least a few seconds, to suit a busy
        machine.
        """
        waited_s, enough = 0.0, time.monotonic() + (0.0 if self._clock else _LEAST_PATIENCE_S)
        while not condition():
            if waited_s >= timeout_s and time.monotonic() >= enough:
                raise NotSettled(f"not so after {timeout_s:g} s of the lab's time")
            self._let_pass(_LOOK_EVERY_S)
            waited_s += _LOOK_EVERY_S

    def _check(self) -> None:
        failures = list(self._site.failures)
        self._site.failures.clear()
        if failures:
            raise LabBroken(f"{failures[0]!r}, and {len(failures) - 1} more") from failures[0]

    def _let_pass(self, seconds: float) -> None:
        if self._clock:
            self._clock.advance(seconds)
        else:
            time.sleep(seconds * self._pace)

    def _run(self, work: Coroutine[Any, Any, T]) -> T:
        return asyncio.run_coroutine_threadsafe(work, self._loop).result(timeout=self._patience_s)
