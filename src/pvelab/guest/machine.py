"""A machine that runs Ubuntu, either in a VM or as an external k3s server."""

from __future__ import annotations

import asyncio
import contextvars
import uuid
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from typing import TYPE_CHECKING, Any, TypeVar

from pvelab.clock import in_background
from pvelab.guest.defects import Defect, Defects, FirewallRule
from pvelab.guest.disks import Devices
from pvelab.guest.journal import Journal
from pvelab.guest.systemd import Program, Run, Systemd
from pvelab.k3s.release import version_of
from pvelab.network.iproute import link_local

if TYPE_CHECKING:
    from pvelab.clock import Callback, LabClock
    from pvelab.guest.cloud_init import Seed
    from pvelab.k3s.clusters import Clusters
    from pvelab.network.machines import Account, Command, Process
    from pvelab.shell.files import FileSystem

T = TypeVar("T")
GuestCommand = Callable[["GuestMachine", "Process"], Awaitable[int]]
BINARY_FOLDERS = ("/usr/local/bin", "/opt/bin", "/usr/bin")


@dataclass(frozen=True, slots=True)
class Nic:
    """A network interface as the guest sees it; `card` is its option in the VM's configuration, such as net0."""

    name: str
    mac: str
    address: str = ""
    prefix: int = 24
    is_up: bool = False
    is_dynamic: bool = False
    card: str = ""
    gateway: str = ""
    """Like `name_servers`, this is empty if DHCP provides it."""
    name_servers: tuple[str, ...] = ()

    @property
    def link_local(self) -> str:
        """The IPv6 address that it has as soon as it is up."""
        return link_local(self.mac).local if self.is_up else ""


@dataclass(frozen=True, slots=True)
class Hardware:
    """What QEMU shows to the guest."""

    system_uuid: str
    cpus: int = 2
    memory_mib: int = 4096
    disk_bytes: int = 20 << 30
    nics: tuple[Nic, ...] = ()
    has_agent_port: bool = False


@dataclass(slots=True, eq=False, repr=False)
class Disk:
    """The state that survives a power cut: files, accounts, the journal and cloud-init's progress."""

    files: FileSystem
    journal: Journal
    accounts: dict[str, Account] = field(default_factory=dict)
    instance_id: str = ""
    boots: int = 0
    network_seed: Seed | None = None
    """Stands for the netplan file that cloud-init wrote last, which still applies once cloud-init is disabled."""

    def copy(self) -> Disk:
        """Return a copy of the disk."""
        accounts = {name: replace(one, authorized_keys=[*one.authorized_keys]) for name, one in self.accounts.items()}
        return replace(self, files=self.files.copy(), journal=self.journal.copy(), accounts=accounts)


@dataclass(slots=True)
class CloudInit:
    """The state that `cloud-init status` reports for this boot. A stage's errors appear when it ends."""

    status: str = "not started"
    detail: str = "Cloud-init enabled by systemd cloud-init-generator"
    steps: list[str] = field(default_factory=list)
    """The steps that run once for each instance, and that this boot does not skip."""
    errors: list[str] = field(default_factory=list)
    errors_of_stage: list[str] = field(default_factory=list)
    recoverable: dict[str, list[str]] = field(default_factory=dict)
    updated_at: float = 0.0

    def recovered(self, level: str, message: str) -> None:
        """Record a recoverable error. `level` is WARNING or DEPRECATED."""
        self.recoverable.setdefault(level, []).append(message)

    def fail(self, module: str, error: str) -> None:
        """A module of the final stage has failed."""
        self.errors_of_stage.append(f"('{module}', {error})")
        self.recovered("WARNING", f"Running module {module} failed")


@dataclass(frozen=True, slots=True)
class Surroundings:
    """What machines share: time, clusters, the programs and commands that they can run."""

    clock: LabClock
    clusters: Clusters
    defects: Defects
    commands: Mapping[str, Command]
    guest_commands: Mapping[str, GuestCommand]
    k3s_commands: Mapping[str, GuestCommand]
    programs: Callable[[Run], Program | None]
    machines: Callable[[], list[GuestMachine]]
    """Lists the machines that have power."""


@dataclass(slots=True, eq=False, repr=False)
class GuestMachine:
    """One power cycle of a machine; the next one has a new object on the same disk."""

    disk: Disk
    hardware: Hardware
    surroundings: Surroundings
    address: str = ""
    hostname: str = "ubuntu"
    untracked_addresses: list[str] = field(default_factory=list)
    """The destinations that have a NOTRACK rule in this boot."""
    boot_id: str = field(default_factory=lambda: str(uuid.uuid4()))
    booted_at: float = 0.0
    has_os: bool = False
    """An OS is booting or running. A machine that hangs has none."""
    is_in_emergency_mode: bool = False
    is_booted: bool = False
    is_paused: bool = False
    is_thrashing: bool = False
    """It is out of memory, so it reads its programs from the disk again and again."""
    is_frozen: bool = False
    """The guest agent has frozen the file systems."""
    disks_return: asyncio.Event | None = None
    """What writers wait for while the disks are blocked."""
    has_sshd: bool = False
    name: str = ""
    """The name by which faults select it: that of its VM, or the host name of an external server."""
    crashes_k3s: Callable[[], bool] = lambda: False
    """A fault: does k3s of this machine end at once whenever it is started?"""
    sshd_restarted: Callable[[], None] = lambda: None
    """Makes sshd reload its host key, without closing open connections."""
    installing: str = ""
    """The process that installs packages and holds dpkg's lock."""
    has_pods: bool = False
    """Whether k3s has started any pods. They keep running when it stops."""
    pod_network: str = ""
    """The network of those pods. They keep their addresses if their Node is replaced by one with another network."""
    locks: dict[str, asyncio.Lock] = field(default_factory=dict)
    """The locks of flock, by file."""
    sysctls: dict[str, str] = field(default_factory=dict)
    cloud_init: CloudInit = field(default_factory=CloudInit)
    is_off: asyncio.Event = field(default_factory=asyncio.Event)
    devices: Devices = field(init=False)
    systemd: Systemd = field(init=False)
    clock: LabClock = field(init=False)
    files: FileSystem = field(init=False)
    accounts: dict[str, Account] = field(init=False)
    journal: Journal = field(init=False)
    _frozen: list[Callback] = field(default_factory=list)
    _tasks: set[asyncio.Task[Any]] = field(default_factory=set)

    def __post_init__(self) -> None:
        self.clock = self.surroundings.clock
        self.files, self.accounts, self.journal = self.disk.files, self.disk.accounts, self.disk.journal
        self.devices = Devices(self.files)
        self.systemd = Systemd(self, self.surroundings.programs)
        self.booted_at = self.clock.now()

    def command(self, name: str) -> Command | None:
        """Look up a command. k3s and kubectl exist only if a k3s binary is in one of the program directories."""
        own = self.surroundings.guest_commands.get(name)
        if name in self.surroundings.k3s_commands and self.k3s_binary(name):
            own = self.surroundings.k3s_commands[name]
        return partial(own, self) if own else self.surroundings.commands.get(name)

    @property
    def machine_id(self) -> str:
        """/etc/machine-id, empty before the first boot."""
        path = "/etc/machine-id"
        return self.files.read(path).decode().strip() if self.files.is_file(path) else ""

    def now(self) -> float:
        """Return the Unix time on this machine's clock."""
        return self.clock.now() + sum(how for how in self.defect_values(Defect.CLOCK) if isinstance(how, float))

    def defect_values(self, defect: Defect) -> list[object]:
        """Return the machine's values for a defect. The result is empty if it has none."""
        return self.surroundings.defects.of(self.name or self.hostname, defect)

    def wall(self, host: str, port: int) -> FirewallRule | None:
        """Return the firewall that blocks this machine from an address and port, if any."""
        walls = (how for how in self.defect_values(Defect.WALL) if isinstance(how, FirewallRule))
        return next((one for one in walls if one.stops(host, port)), None)

    def after(self, delay_s: float, callback: Callback) -> None:
        """Schedule a callback. It waits while the machine is paused or blocked, and is cancelled by a power-off."""

        def due() -> Awaitable[None] | None:
            if self.is_off.is_set():
                return None
            if self.is_paused or self.disks_return:
                self._frozen.append(callback)
                return None
            return callback()

        self.clock.after(delay_s, due)

    async def sleep(self, seconds: float) -> None:
        """Wait in this machine's time, in something that runs in the background."""
        passed = asyncio.Event()
        self.after(seconds, passed.set)
        await passed.wait()

    def background(self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Run a background job, which ends when the machine is powered off."""
        context = contextvars.copy_context()
        context.run(in_background.set, True)
        task = asyncio.get_running_loop().create_task(work, context=context)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    def pause(self) -> None:
        """Pause the machine."""
        self.is_paused = True
        for program in self.systemd.running():
            program.pause()

    def resume(self) -> None:
        """Resume the machine."""
        self.is_paused = False
        for program in self.systemd.running():
            program.resume()
        frozen, self._frozen = self._frozen, []
        for callback in frozen:
            self.after(0, callback)

    def block_disks(self) -> None:
        """Make sudo and all services wait. Logins still work."""
        if self.disks_return is None:
            self.disks_return = asyncio.Event()
            for program in self.systemd.running():
                program.pause()

    def release_disks(self, recovery_s: float = 0) -> None:
        """Thaw the file systems, and let everything that waits for the disks continue. Services take `recovery_s`."""
        self.is_frozen = False
        if self.disks_return and not self.is_off.is_set():
            self.disks_return.set()
            self.disks_return = None
            if recovery_s:
                self.after(recovery_s, self.resume)
            elif not self.is_paused:
                self.resume()

    def cut_power(self) -> None:
        """Stop the machine and everything that runs on it."""
        self.is_off.set()
        self.has_sshd = False
        self.systemd.halt()
        for task in self._tasks:
            task.cancel()
        for files in (self.files, *(mount.files for mount in self.files.mounts)):
            files.is_read_only = False
        self.files.unmount_all()

    def k3s_binary(self, name: str) -> str:
        """The path of a k3s binary, or of a link to one, that this word runs; empty if there is none."""
        for folder in BINARY_FOLDERS:
            path = f"{folder}/{name}"
            if self.files.is_file(path) and self.files.entry(path).mode & 0o111 and self.k3s_version(path):
                return path
        return ""

    def k3s_version(self, path: str) -> str | None:
        """The version of the k3s binary at path, None if that is not one."""
        if not self.files.is_file(path):
            return None
        content = self.files.content(path)
        return version_of(content.data()) if content.size_bytes < (1 << 20) else None
