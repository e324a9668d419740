"""Manages the machines in VMs and the external k3s servers, and connects them to the Proxmox nodes."""

from __future__ import annotations

import re
import uuid
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, ClassVar

from pvelab.guest import ubuntu
from pvelab.guest.agent import Agent
from pvelab.guest.boot import Boot
from pvelab.guest.cloud_init import Seed, read_seed
from pvelab.guest.commands import GUEST_COMMANDS, program
from pvelab.guest.defects import ALL, Defect, Defects
from pvelab.guest.disks import DataDisk, Plugged
from pvelab.guest.external_servers import ExistingServer
from pvelab.guest.machine import Disk, GuestMachine, Hardware, Nic, Surroundings
from pvelab.guest.network import Leases
from pvelab.guest.traffic import Meter
from pvelab.k3s.clusters import Clusters
from pvelab.k3s.command import k3s
from pvelab.k3s.endpoint import K3sServing, Served
from pvelab.kubernetes.kubectl import kubectl
from pvelab.network.addresses import LOOPBACK, SSH_PORT, Network
from pvelab.network.guest_listeners import GuestListeners
from pvelab.network.listener import Listener, RunningServer
from pvelab.network.machines import AgentSilent, Machine, Traffic
from pvelab.network.sshd import SshHooks, SshServer
from pvelab.proxmox.rules import cloudinit, drives, filling, power, storages, volume_names, volumes
from pvelab.proxmox.rules.drives import Drive
from pvelab.proxmox.rules.images import QCOW2_MAGIC
from pvelab.proxmox.state import MIB, Vm, Volume, World
from pvelab.shell.command_line import Result, run
from pvelab.shell.coreutils import COMMANDS

if TYPE_CHECKING:
    from pvelab.clock import LabClock

SHUT_HANGING = "hang"
_NIC = re.compile(r"(?:\w+=)?((?:[0-9A-Fa-f]{2}:){5}[0-9A-Fa-f]{2})")
_UUID = re.compile(r"uuid=([0-9a-fA-F-]+)")
_BOOT_SECTOR_END = 510
_GIVES_DEVICE_IDS = 10
"""From this version of QEMU on Proxmox gives SCSI disks an ID of their own. Source: DriveDevice.pm of qemu-server."""


class NotRunning(KeyError):
    """The machine is not running."""


@dataclass(slots=True, eq=False)
class Inside:
    """A machine that has power, its agent, and the listener of its sshd once that listens."""

    machine: GuestMachine
    agent: Agent
    listener: Listener | None = None
    stalled: list[Listener] = field(default_factory=list)
    """The ports that only its kernel still serves, because it is out of memory."""
    is_agent_starved: bool = False


@dataclass(slots=True, eq=False)
class Outsider:
    """An external k3s server: its definition, its disk and, while it is on, its running machine."""

    spec: ExistingServer
    disk: Disk
    inside: Inside | None = None


@dataclass(slots=True, eq=False)
class Guests:
    """Implements GuestSide. The sets name VMs that a fault has hit, or ALL."""

    can_live_in_the_past: ClassVar[bool] = True
    """Whether a seed may build its state in the simulated past, where waits take no time."""
    first_octet: ClassVar[int] = LOOPBACK
    """The first number of every address. Any other needs a network namespace in which those addresses are local."""

    clock: LabClock
    network: Network
    folder: Path
    ssh: SshHooks = field(default_factory=SshHooks)
    record: Callable[[Served], None] = lambda _: None
    stuck: set[str] = field(default_factory=set)
    stuck_when_new: set[str] = field(default_factory=set)
    broken: set[Disk] = field(default_factory=set)
    """The OS disks that no longer boot."""
    silent: set[str] = field(default_factory=set)
    crashing: set[str] = field(default_factory=set)
    world: World = field(init=False)
    """Set as soon as there is one, before any VM is switched on."""
    clusters: Clusters = field(init=False)
    defects: Defects = field(default_factory=Defects)
    _leases: Leases = field(init=False)
    _disks: dict[Volume, Disk | DataDisk] = field(default_factory=dict)
    """The content of each volume, so that swapping a VM's disk swaps its OS."""
    _saved: dict[tuple[Volume, str], Disk | DataDisk | None] = field(default_factory=dict)
    """The content of each volume at each snapshot."""
    _inside: dict[int, Inside] = field(default_factory=dict)
    _meters: dict[int, Meter] = field(default_factory=dict)
    _outside: dict[str, Outsider] = field(default_factory=dict)
    _guest_listeners: GuestListeners = field(default_factory=GuestListeners)

    def __post_init__(self) -> None:
        self.clusters = self._new_clusters()
        self._leases = Leases(self.network.guest)
        self.clock.settled = self._guest_listeners.opened

    # --- GuestSide ---

    def power_on(self, vm: Vm) -> None:
        """Boot the guest, unless its disk has no OS or a fault prevents it."""
        inside = self._replace_machine(vm)
        self._meters[vm.vmid].note_boot()
        disk = self._system_on(self._boot_volume(vm))
        is_stuck_when_new = self._is_hit(self.stuck_when_new, vm) and not inside.machine.disk.boots
        is_stuck = self._is_hit(self.stuck, vm) or is_stuck_when_new or disk in self.broken
        if disk is not None and not is_stuck and not self.world.hooks.fails_boot(vm):
            self._boot(vm, inside, read_seed(vm.cloudinit_seed) if cloudinit.drive(self.world, vm) else None)

    def _replace_machine(self, vm: Vm) -> Inside:
        """End whatever runs in the VM, and give it a machine that has not booted. QEMU keeps its counters."""
        meter = self._meters.get(vm.vmid) or Meter(self.clock.now())
        self.power_off(vm)
        self._meters[vm.vmid] = meter
        volume = self._boot_volume(vm)
        disk = self._system_on(volume)
        hardware = _hardware(vm, volume.size_bytes if volume else 0)
        machine = GuestMachine(disk or self._empty_disk(), hardware, self._surroundings())
        machine.name = vm.name
        machine.crashes_k3s = lambda: self._is_hit(self.crashing, vm)
        machine.systemd.power_off = lambda: power.switch_off(self.world, vm)
        machine.systemd.reboot = lambda: self.power_on(vm)
        machine.devices.on_write = lambda volume, size_bytes: filling.note_written(self.world, vm, volume, size_bytes)
        machine.devices.plug(self._plugged(vm))
        machine.devices.name_root(machine.disk)
        machine.devices.boot_files = self._boot_volume(vm, "/boot")
        inside = Inside(machine, Agent(machine))
        self._inside[vm.vmid] = inside
        return inside

    def power_off(self, vm: Vm) -> None:
        """The power is cut."""
        self._meters.pop(vm.vmid, None)
        inside = self._inside.pop(vm.vmid, None)
        if inside:
            self._cut(inside)

    def pause(self, vm: Vm) -> None:
        """Pause the guest. Its connections get no response."""
        inside = self._inside.get(vm.vmid)
        if inside and not inside.machine.is_paused:
            inside.machine.pause()
            if inside.listener:
                self._guest_listeners.hang(inside.listener)

    def resume(self, vm: Vm) -> None:
        """Resume the guest."""
        inside = self._inside.get(vm.vmid)
        if inside and inside.machine.is_paused:
            inside.machine.resume()
            if inside.listener:
                self._listen(inside, inside.listener)

    def remove(self, vm: Vm) -> None:
        """Forget a deleted VM, and the content of disks that no longer exist on any storage."""
        self.power_off(vm)
        kept = {volume for held in self.world.volumes.values() for volume in held.values()}
        self._disks = {volume: disk for volume, disk in self._disks.items() if volume in kept}
        self._saved = {key: disk for key, disk in self._saved.items() if key[0] in kept}
        if not (self._disks or self._saved or self._outside):
            self.clusters.lost |= self.clusters.by_hash.keys()

    def disks_changed(self, vm: Vm) -> None:
        """Show the guest its attached and detached disks at once."""
        inside = self._inside.get(vm.vmid)
        if inside:
            inside.machine.devices.plug(self._plugged(vm))

    def save_disk(self, volume: Volume, snapshot: str) -> None:
        """Save a disk's content for a snapshot, which lasts as long as the disk."""
        self._saved[volume, snapshot] = self._disks[volume].copy() if volume in self._disks else None

    def restore_disk(self, volume: Volume, snapshot: str) -> None:
        """Restore a disk's content from a snapshot. No content means an OS that has never booted."""
        saved = self._saved.get((volume, snapshot))
        self._disks.pop(volume, None)
        if saved:
            self._disks[volume] = saved.copy()

    def read_disk(self, volume: Volume) -> Disk | DataDisk | None:
        """Return a disk's content. None means an OS that has never booted."""
        return self._disks[volume].copy() if volume in self._disks else None

    def write_disk(self, volume: Volume, contents: object) -> None:
        """Write content from `read_disk` to a disk."""
        if isinstance(contents, Disk | DataDisk):
            self._disks[volume] = contents.copy()

    def traffic(self, vm: Vm) -> Traffic:
        """Return the counters of a VM that runs. They are zero until its processors have started."""
        machine = self.machine_if_on(vm)
        return self._meters[vm.vmid].read(machine) if machine else Traffic(0, (0, 0))

    def obeys_acpi(self, vm: Vm) -> bool:
        """Does the guest shut down when asked? Before qemu-server 8.3.4, a configured agent is the only one asked."""
        inside = self._inside.get(vm.vmid)
        needs_agent = self.world.profile.release == "8.2" and vm.config.get("agent", "").startswith(("1", "enabled=1"))
        if inside and needs_agent and (not inside.agent.answers or self._is_hit(self.silent, vm)):
            return False
        if inside and inside.machine.disks_return:
            return False
        return inside is not None and inside.machine.has_sshd and not inside.machine.is_paused

    def begin_shutdown(self, vm: Vm) -> float:
        """Start a shutdown, and return how many seconds longer it takes than that of an idle guest."""
        return self.machine_in(vm).systemd.begin_shutdown()

    def is_stopping_services(self, vm: Vm) -> bool:
        """Return whether the guest is still running the stop commands of its services."""
        machine = self.machine_if_on(vm)
        return machine is not None and not machine.is_paused and machine.systemd.is_stopping_services

    def agent(self, vm: Vm, command: str, params: Mapping[str, Any]) -> Any:
        """What the guest agent answers. Raises AgentSilent, AgentError."""
        inside = self._inside.get(vm.vmid)
        if inside is None or inside.is_agent_starved or not inside.agent.answers or self._is_hit(self.silent, vm):
            raise AgentSilent
        return inside.agent.ask(command, params)

    # --- used by other parts of the emulator ---

    def panic(self, vm: Vm) -> None:
        """Stop the guest's kernel for good, while QEMU keeps running."""
        self.traffic(vm)
        self._replace_machine(vm)

    def starve(self, vm: Vm, *, spares_agent: bool) -> None:
        """Let the guest run out of memory until its next boot. Its ports stay open, and it keeps reading its disks."""
        inside = self._inside[vm.vmid]
        machine = inside.machine
        self.traffic(vm)
        listeners = (inside.listener, self.clusters.listener_at(machine.address))
        inside.stalled = list(filter(None, listeners))
        inside.is_agent_starved = not spares_agent
        machine.is_thrashing = True
        machine.block_disks()
        for listener in inside.stalled:
            self._guest_listeners.stall(listener)

    def block_qemu(self, vm: Vm) -> Callable[[], None]:
        """Let QEMU wait for its storage, so that neither it nor its guest responds. Return what ends that."""
        inside, meter = self._inside[vm.vmid], self._meters[vm.vmid]
        meter.is_qemu_blocked = True
        self.pause(vm)
        if inside.listener:
            self._guest_listeners.close(inside.listener)

        def release() -> None:
            meter.is_qemu_blocked = False
            if self._inside.get(vm.vmid) is inside:
                self.resume(vm)

        return release

    def break_system(self, vm: Vm) -> None:
        """Make the OS on the VM's boot disk unbootable."""
        self.broken.update(filter(None, [self._system_on(self._boot_volume(vm))]))

    def machine_in(self, vm: Vm) -> GuestMachine:
        """The machine in a VM that is switched on. Raises NotRunning."""
        inside = self._inside.get(vm.vmid)
        if inside is None:
            raise NotRunning(vm.name)
        return inside.machine

    def machine_if_on(self, vm: Vm) -> GuestMachine | None:
        """The machine in a VM, None while that is off."""
        inside = self._inside.get(vm.vmid)
        return inside.machine if inside else None

    async def run_as_root(self, machine: Machine, line: str, stdin: bytes = b"") -> Result:
        """Run a command line as root on a machine."""
        return await run(machine, "root", line, stdin)

    def data_on(self, volid: str) -> DataDisk:
        """Return the content of a data disk. Raises KeyError."""
        volume = next(
            (one for held in self.world.volumes.values() for one in held.values() if one.volid == volid), None
        )
        found = self._held(volume) if volume else None
        if not isinstance(found, DataDisk):
            raise KeyError(volid)
        return found

    def powered_outside(self) -> list[GuestMachine]:
        """The external k3s servers that are running."""
        return [one.inside.machine for one in self._outside.values() if one.inside]

    @property
    def existing(self) -> GuestMachine:
        """The first external k3s server. Raises NotRunning before `start_existing`, and while it is off."""
        return self.outside(self._first_outside())

    @property
    def outsiders(self) -> list[str]:
        """The names of the external k3s servers, in order of creation."""
        return list(self._outside)

    def outside(self, hostname: str) -> GuestMachine:
        """Return the external k3s server with this name. Raises NotRunning."""
        inside = self._outsider(hostname).inside
        if inside is None:
            raise NotRunning(hostname)
        return inside.machine

    def update_ssh_listener(self, name: str) -> None:
        """Update the SSH listener of a machine, or of ALL, after its defects have changed."""
        for inside in self._powered():
            listener, machine = inside.listener, inside.machine
            if listener and not machine.is_paused and name in (ALL, machine.name):
                if machine.defect_values(Defect.SSH):
                    self._guest_listeners.close(listener)
                self._listen(inside, listener)

    def listener_of(self, hostname: str) -> Listener | None:
        """The listener of the sshd of a machine that is switched on."""
        return next((one.listener for one in self._powered() if one.machine.hostname == hostname), None)

    def start_existing(self, spec: ExistingServer) -> GuestMachine:
        """Install and start an external k3s server. Its k3s is up a few seconds later."""
        self._outside[spec.hostname] = Outsider(spec, spec.installed(self.clock))
        return self.existing_on(spec.hostname)

    def existing_off(self, hostname: str = "") -> None:
        """Power off an external k3s server, by default the first. Raises NotRunning if there is none."""
        outsider = self._outsider(hostname or self._first_outside())
        if outsider.inside:
            self._cut(outsider.inside)
            outsider.inside = None

    def existing_on(self, hostname: str = "") -> GuestMachine:
        """Power on an external k3s server, by default the first. Raises NotRunning before `start_existing`."""
        outsider = self._outsider(hostname or self._first_outside())
        machine = outsider.spec.switched_on(outsider.disk, self._surroundings())
        outsider.inside = Inside(machine, Agent(machine))
        self._open(outsider.inside)
        return machine

    def move_outsider(self, hostname: str, address: str) -> None:
        """Reboot an external k3s server with a new address. Raises NotRunning."""
        outsider = self._outsider(hostname)
        self.existing_off(hostname)
        outsider.spec = replace(outsider.spec, address=address)
        self.existing_on(hostname)

    def reboot_elsewhere(self, vm: Vm) -> None:
        """The machine in a VM reboots, and DHCP gives its cards other addresses. Raises NotRunning."""
        machine = self.machine_in(vm)
        for nic in machine.hardware.nics:
            self._leases.forget(machine.machine_id, nic.mac.lower())
        self.power_on(vm)

    async def clear(self) -> None:
        """Switch everything off and forget it: disks, leases, clusters, faults."""
        for inside in self._powered():
            self._cut(inside)
        self._inside.clear()
        self._meters.clear()
        self._disks.clear()
        self._saved.clear()
        self._outside.clear()
        for hit in (self.stuck, self.stuck_when_new, self.broken, self.silent, self.crashing):
            hit.clear()
        self.defects.clear()
        self.clusters.forget()
        await self.settled()
        self.clusters = self._new_clusters()
        self._leases = Leases(self.network.guest)

    async def settled(self) -> None:
        """Wait until listeners that are being opened or closed are open or closed."""
        await self._guest_listeners.settled()

    async def close(self) -> None:
        """Shut everything down when the emulator stops."""
        await self.clear()

    # --- parts ---

    def _boot(self, _vm: Vm, inside: Inside, seed: Seed | None) -> None:
        Boot(inside.machine, seed, self._leases, lambda: self._open(inside)).start()

    def _new_clusters(self) -> Clusters:
        return Clusters(self.clock, K3sServing(self.folder, self.clock.sleep, self.record), self._guest_listeners)

    def _surroundings(self) -> Surroundings:
        k3s_commands = {"k3s": k3s, "kubectl": kubectl}
        return Surroundings(
            self.clock,
            self.clusters,
            self.defects,
            COMMANDS,
            GUEST_COMMANDS,
            k3s_commands,
            program,
            self._list_machines,
        )

    def _list_machines(self) -> list[GuestMachine]:
        return [inside.machine for inside in self._powered()]

    def _powered(self) -> list[Inside]:
        return [*self._inside.values(), *(one.inside for one in self._outside.values() if one.inside)]

    def _first_outside(self) -> str:
        return next(iter(self._outside), "the existing k3s server")

    def _outsider(self, hostname: str) -> Outsider:
        if hostname not in self._outside:
            raise NotRunning(hostname)
        return self._outside[hostname]

    def _is_hit(self, names: set[str], vm: Vm) -> bool:
        return vm.name in names or ALL in names

    def _boot_volume(self, vm: Vm, mount_point: str = "/") -> Volume | None:
        """Choose the disk for / or /boot: the first in the boot order, or another that also has an OS.

        Each is found by a label that all OS disks share, so a real VM may use either. The fault boot-race chooses.
        """
        first = drives.boot_disk(self.world, vm.config)
        if not first:
            return None
        plugged = {option: drive for option, drive in drives.of_config(self.world, vm.config) if drives.volume(drive)}
        others = (self._volume(vm, drive) for option, drive in plugged.items() if option != first)
        boots_from = self._volume(vm, plugged[first]) if first in plugged else None
        *_, from_other = [("/",), *self.defects.of(vm.name, Defect.BOOT_RACE)]
        if self._system_on(boots_from) and isinstance(from_other, tuple) and mount_point in from_other:
            return next(filter(self._system_on, others), boots_from)
        return boots_from

    def _volume(self, vm: Vm, drive: Drive) -> Volume | None:
        """The disk in a drive, None for a CD."""
        if drives.is_cdrom(drive):
            return None
        storage, name = volume_names.split(drive["file"])
        return volumes.find(volumes.at(self.world, self.world.nodes[vm.node], storage), name)

    def _system_on(self, volume: Volume | None) -> Disk | None:
        """Return the OS on a disk, or None if the disk is not bootable."""
        if volume is None:
            return None
        if volume not in self._disks and _is_bootable(volume):
            is_lean = bool(self.defects.of(ALL, Defect.LEAN_IMAGE))
            disk = ubuntu.new_disk(self.clock, volume.size_bytes, is_lean=is_lean)
            if volume.origin and next(volume.origin.chunks()).endswith(ubuntu.NEXT_OS_RELEASE):
                disk.files.provide("/etc/os-release", ubuntu.NEXT_OS_RELEASE)
                disk.files.date(ubuntu.BUILT_AT)
            self._disks[volume] = disk
        held = self._disks.get(volume)
        return held if isinstance(held, Disk) else None

    def _held(self, volume: Volume) -> Disk | DataDisk:
        return self._system_on(volume) or self._disks.setdefault(volume, DataDisk())

    def _plugged(self, vm: Vm) -> list[Plugged]:
        """Return the disks of the running VM, regardless of the state of their storages."""
        node, known = self.world.nodes[vm.node], storages.all_storages(self.world)
        has_device_ids = int(vm.qemu.partition(".")[0]) >= _GIVES_DEVICE_IDS
        found = []
        for slot, drive in drives.of_config(self.world, vm.config):
            is_gone = slot in vm.half_unplugged
            if is_gone or slot in ("efidisk0", "tpmstate0") or drives.is_cdrom(drive) or not drives.volume(drive):
                continue
            storage, name = volume_names.split(drive["file"])
            held = self.world.volumes.get(storages.key(known[storage], node), {}) if storage in known else {}
            if name in held:
                serial, inside = drive.get("serial", ""), self._held(held[name])
                found.append(Plugged(slot, serial, held[name], inside, has_device_ids))
        return found

    def _empty_disk(self) -> Disk:
        return ubuntu.new_disk(self.clock, 0)

    def _open(self, inside: Inside) -> None:
        machine = inside.machine
        if not machine.address:
            return

        async def serve(address: str, port: int) -> RunningServer:
            server = SshServer(lambda: machine, self.ssh)
            await server.listen(machine.files.read(ubuntu.HOST_KEY), address, port)
            machine.sshd_restarted = lambda: server.use_host_key(machine.files.read(ubuntu.HOST_KEY))
            return server

        inside.listener = Listener(machine.address, SSH_PORT, serve)
        self._listen(inside, inside.listener)

    def _listen(self, inside: Inside, listener: Listener) -> None:
        """Open the listener. If the address is taken or outside the emulator's network, the machine is unreachable."""
        machine = inside.machine

        def failed(error: OSError) -> None:
            text = f"error: Bind to port {SSH_PORT} on {machine.address} failed: {error.strerror}."
            machine.journal.write("ssh.service", "sshd", text)

        if SHUT_HANGING in machine.defect_values(Defect.SSH):
            self._guest_listeners.hang(listener)
        elif not machine.defect_values(Defect.SSH):
            self._guest_listeners.open(listener, lambda: not machine.is_off.is_set(), failed)

    def _cut(self, inside: Inside) -> None:
        inside.machine.cut_power()
        for listener in filter(None, (inside.listener, *inside.stalled)):
            self._guest_listeners.close(listener)


def _is_bootable(volume: Volume) -> bool:
    """Return whether the disk's source image has a boot sector or is qcow2, whose content is not inspected."""
    if volume.origin is None:
        return False
    head = next(volume.origin.chunks(), b"")[: _BOOT_SECTOR_END + 2]
    return head.startswith(QCOW2_MAGIC) or head[_BOOT_SECTOR_END:] == b"\x55\xaa"


def _hardware(vm: Vm, disk_bytes: int) -> Hardware:
    uuids = _UUID.search(vm.config.get("smbios1", ""))
    cards = sorted((option for option in vm.config if drives.NET.fullmatch(option)), key=lambda option: int(option[3:]))
    macs = [(found[1], option) for option in cards if (found := _NIC.search(vm.config[option]))]
    return Hardware(
        system_uuid=uuids[1].lower() if uuids else str(uuid.uuid4()),
        cpus=power.cores(vm),
        memory_mib=power.memory_bytes(vm) // MIB,
        disk_bytes=disk_bytes,
        nics=tuple(Nic(f"eth{number}", mac.lower(), card=card) for number, (mac, card) in enumerate(macs)),
        has_agent_port=vm.config.get("agent", "0").split(",")[0] in ("1", "enabled=1"),
    )
