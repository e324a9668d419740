"""A lab to hold in one's hand: start it, reset it, break it, look into it; its loop runs in a thread of its own."""

from __future__ import annotations

import asyncio
import shutil
import tempfile
import threading
import time
from collections.abc import Callable, Coroutine, Mapping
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
from pvelab.site import Setting, Site
from pvelab.snapshot import snapshot
from pvelab.spec import LOCAL, LOCAL_LVM, LOCAL_ZFS, PACE_DEMO, PACE_TEST, VMDATA, LabSpec, nodes_called
from pvelab.workstation.env_file import OF_THE_HOME, PORTS_AND_TRUST, dotenv_text

__all__ = [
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
    "NotSettled",
    "Request",
    "SeedFailed",
    "nodes_called",
]
"""What programs and tests that use a lab need; the rest of the package is its inside."""

T = TypeVar("T")
_LEAST_PATIENCE_S = 2.0
"""Real seconds that wait_until waits at least where time is real."""
_LOOK_EVERY_S = 0.25
"""Lab seconds between two looks of wait_until."""


class LabBroken(Exception):
    """Something failed in the lab itself, not in what was asked of it."""


class NotSettled(AssertionError):
    """What was waited for did not come."""


class Lab:
    """An emulated Proxmox VE cluster with its surroundings. Everything is on loopback and in one folder."""

    _guests: ClassVar[type[Guests]] = Guests
    """What runs in the VMs; the project's tests also put real Linux there."""
    _patience_s: ClassVar[float] = 60.0
    """Real seconds after which something the lab does on its own loop is taken for stuck."""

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
        """Open every socket and build the seed's world. Raises UnknownChoice, NoNetworkFree, OSError."""
        self.folder.mkdir(parents=True, exist_ok=True)
        self._thread.start()
        try:
            self._run(self._site.open())
            self.reset(seed, **options)
        except BaseException:
            self.stop()
            raise

    def stop(self) -> None:
        """Close every socket and end the thread; a folder of the lab's own is removed. Raises LabBroken."""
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
        """What the lab consists of."""
        return self._site.spec

    @property
    def network(self) -> Network:
        """The lab's addresses."""
        return self._site.network

    @property
    def env(self) -> dict[str, str]:
        """The variables of a ready `.env`."""
        return self._site.environment()

    @property
    def connection_env(self) -> dict[str, str]:
        """Those of `env` that lead to the lab: in the environment, they bring a `.env` for real machines here."""
        prefix = self.network.prefix
        return {name: value for name, value in self.env.items() if name in PORTS_AND_TRUST or prefix in value}

    @property
    def env_before_init(self) -> dict[str, str]:
        """Those of `env` that somebody needs who has no `.env` yet, and has `homelab init` write one."""
        return {name: value for name, value in self.env.items() if not OF_THE_HOME.fullmatch(name)}

    def readdressed(self, text: str) -> str:
        """A text that was written for the only lab on a machine, 127.10.0.0/16, with this lab's addresses."""
        return text.replace(FIRST_PREFIX, self.network.prefix)

    @property
    def k3s_servers(self) -> dict[str, str]:
        """The k3s servers that the seed began with, each with its address; the first is K3S_EXISTING_NODE_IP."""
        return dict(zip(self._site.k3s_machines, self._site.k3s_addresses, strict=True))

    def kubeconfig(self, kind: str) -> Path:
        """A kubeconfig for the first k3s server: token (an administrator's), or foreign (of a cluster that is gone).

        Raises UnknownChoice.
        """
        return self.look(lambda _: k3s_servers.write_kubeconfig(self._site, kind))

    def write_env(self, path: Path, **overrides: str | None) -> Path:
        """Write a ready `.env`, for its owner alone; None leaves a variable out."""
        values: Mapping[str, str | None] = {**self.env, **overrides}
        path.touch(mode=0o600)
        path.write_text(dotenv_text({name: value for name, value in values.items() if value is not None}))
        return path

    def reset(self, seed: str = "fresh", **options: object) -> None:
        """Back to a seed: faults and the request log are cleared, sockets and certificates stay where they can.

        The lab has the nodes that the seed is made for, else those it was started with. Raises UnknownChoice, and
        LabBroken when something failed in the lab since the last reset.
        """
        self._check()
        self._run(self._site.reset(seeds.spec_for(seed, self._spec), seed, options))

    def fault(self, name: str, /, **options: object) -> None:
        """Break something. Raises UnknownChoice."""
        self._run(self._site.fault(name, options))

    def clear_faults(self) -> None:
        """Repair everything that fault() broke, and forget what listens to requests."""
        self._run(self._site.clear_faults())

    def on_request(self, listener: Listener) -> None:
        """Have a function called with each request just before it is carried out, until faults are cleared.

        An Action that it returns is what happens to the request. It may use the lab, and the request waits for it.
        """

        def heard(arrival: Arrival) -> Action | None:
            try:
                return listener(arrival)
            except Exception as failure:
                self._site.failures.append(failure)
                raise

        self.look(lambda _: self._site.traps.listeners.append(heard))

    def later(self, seconds: float, happens: Callable[[], object]) -> None:
        """Have something happen in so many seconds of the lab's time; it may use the lab."""

        async def happen() -> None:
            await asyncio.to_thread(happens)

        self.look(lambda world: world.clock.after(seconds, happen))

    def power_off(self, *vmids: int) -> None:
        """VMs go off by themselves, as when their QEMU ends or their guest shuts down: no task tells of it."""

        def switch_off(world: World) -> None:
            for vmid in vmids:
                power.switch_off(world, world.vms[vmid])

        self.look(switch_off)

    def system_disk(self, vmid: int) -> str:
        """The volume of the first disk in a VM's boot order, whatever waits for its next start; empty without one."""

        def find(world: World) -> str:
            config = world.vms[vmid].config
            option = drives.boot_disk(world, config)
            return drives.parse(world, option, config[option])["file"] if option else ""

        return self.look(find)

    def move_vm(self, vmid: int, node: str) -> None:
        """A VM is on another node from now on, as after a migration."""

        def move(world: World) -> None:
            vm = world.vms[vmid]
            world.pve.remove(configs.file_path(vm))
            vm.node = node
            configs.save(world, vm)

        self.look(move)

    def accept_token(self, text: str) -> None:
        """Let the cluster know an API token, written USER!NAME=SECRET as in a `.env`; it may do what its user may."""
        user, _, rest = text.partition("!")
        name, _, secret = rest.partition("=")
        token = Token(user, name, secret, is_separated=False)
        self.look(lambda world: world.tokens.update({token.tokenid: token}))

    def asked_privileges(self, user: str) -> set[frozenset[str]]:
        """What Proxmox has asked of a user's privileges: each question as those of which one would have done."""
        return self.look(lambda world: set(world.asked_privileges.get(user, ())))

    def files(self, machine: str) -> dict[str, int]:
        """Every file of a machine, named as for `shell`, with its size in bytes."""
        return self.look(lambda _: self._site.machine(machine).files.sizes())

    def read_volume(self, volume: str, path: str) -> bytes:
        """A file on a disk without a system, such as vmdata:102/vm-102-disk-1.raw, wherever that is plugged in or not.

        Raises KeyError when there is no such disk, OSError when there is no such file.
        """

        def read(_: World) -> bytes:
            files = self._site.guests.data_on(volume).files
            if files is None:
                raise FileNotFoundError(path)
            return files.read(path)

        return self.look(read)

    def publish(self, path: str, content: bytes | None) -> None:
        """Serve other content at a path of the download server, or nothing (None), until the next reset."""
        sources = self._site.sources
        self.look(lambda _: sources.withdraw(path) if content is None else sources.publish(path, content))

    def shell(self, machine: str, line: str) -> str:
        """Type a command line as root on a node, in a guest or on the k3s server outside, named by its host name.

        Returns what it prints. Raises SeedFailed when it fails, KeyError when no such machine is switched on.
        """
        return self.as_admin(lambda admin: admin.shell(self._site.machine(machine), line))

    def as_admin(self, work: Callable[[Admin], Coroutine[Any, Any, T]]) -> T:
        """Do something as the admin who builds the seeds' worlds."""
        return self._run(work(Admin(self._site)))

    @property
    def requests(self) -> list[Request]:
        """Everything that was asked of the lab since the last reset."""
        return self.look(lambda _: list(self._site.log.entries))

    @property
    def writes(self) -> list[Request]:
        """Those requests that change something on Proxmox, in guests or in k3s."""
        return self.look(lambda _: self._site.log.writes)

    def snapshot(self) -> dict[str, Any]:
        """What there is, as plain data to compare."""
        return self.look(lambda world: snapshot(world, self._site.guests.clusters.left))

    def look(self, question: Callable[[World], T]) -> T:
        """Run a function on the lab's thread, where the world may be read and changed, and where it may look again."""
        if threading.current_thread() is self._thread:
            return question(self._site.world)

        async def ask() -> T:
            return question(self._site.world)

        return self._run(ask())

    def wait_until(self, condition: Callable[[], object], timeout_s: float = 120.0) -> None:
        """Let the lab's time pass until the condition holds. Raises NotSettled.

        timeout_s is lab time; at a quick pace a busy machine gets some real seconds more.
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
