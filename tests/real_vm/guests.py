"""Runs one of the emulator's VMs in QEMU. Proxmox and k3s stay emulated, and the VM can only be a k3s agent."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Mapping
from contextlib import closing
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from pvelab.guest.cloud_init import Seed
from pvelab.guest.commands import BOOT_ID
from pvelab.guest.defects import Defect
from pvelab.guest.disks import Plugged
from pvelab.guest.guests import Inside
from pvelab.network.machines import AgentSilent, Machine, Traffic
from pvelab.proxmox.state import Vm, Volume
from pvelab.shell.command_line import Result
from real.agent import RealAgent
from real.container import call
from real.guests import LinuxGuests, UpToTheNetwork
from real.k3s import K3sPlayer
from real_vm.control import Control
from real_vm.network import FIRST_OCTET, GATEWAY, count_sent_bytes, lease_address
from real_vm.qemu import Drive, Qemu

CACHE_DIR = Path(os.environ.get("REAL_VM_DIRECTORY", ""))
"""What image/make has built."""
RUN_DIR = CACHE_DIR / "last-run"
LEASES_DIR = RUN_DIR / "dhcp"
_K3S_PORT = 7001
"""Where real/image/k3s connects to."""
_POLL_S = 1.0
_HEARTBEAT_S = 5.0


@dataclass(eq=False)
class RunningVm:
    qemu: Qemu
    k3s: K3sPlayer
    is_responding: bool = False


@dataclass(eq=False)
class QemuGuests(LinuxGuests):
    first_octet = FIRST_OCTET

    running: RunningVm | None = None
    _files: dict[Volume, Path] = field(default_factory=dict)

    async def run_as_root(self, machine: Machine, line: str, stdin: bytes = b"") -> Result:
        if running := self._running_as(machine):
            return await asyncio.to_thread(Control(running.k3s.guest.address).run, line, stdin)
        return await super().run_as_root(machine, line, stdin)

    def agent(self, vm: Vm, command: str, params: Mapping[str, Any]) -> Any:
        if not (self.running and self.running.qemu.has_agent()):
            raise AgentSilent
        return super().agent(vm, command, params)

    def disks_changed(self, vm: Vm) -> None:
        if running := self._running_as(self.machine_if_on(vm)):
            running.qemu.plug(self._drives(vm))

    def pause(self, _vm: Vm) -> None:
        raise NotImplementedError("the real VM cannot be paused")

    def traffic(self, vm: Vm) -> Traffic:
        if running := self._running_as(self.machine_if_on(vm)):
            return Traffic(count_sent_bytes(), running.qemu.count_disk_bytes())
        return super().traffic(vm)

    def obeys_acpi(self, vm: Vm) -> bool:
        running = self._running_as(self.machine_if_on(vm))
        return running is not None and running.is_responding

    def begin_shutdown(self, _vm: Vm) -> float:
        assert self.running
        self.running.qemu.monitor.ask("system_powerdown")
        return 0.0

    def is_stopping_services(self, vm: Vm) -> bool:
        """A shutdown lasts until QEMU has exited."""
        return self._running_as(self.machine_if_on(vm)) is not None

    async def clear(self) -> None:
        await super().clear()
        for file in self._files.values():
            file.unlink()
        self._files.clear()

    def _boot(self, vm: Vm, inside: Inside, seed: Seed | None) -> None:
        assert self.running is None, "only one real VM can run at a time"
        machine = inside.machine
        keeps_lease = any(machine.disk.boots < boots for boots in machine.defect_values(Defect.LATE_ADDRESS))
        qemu = Qemu(RUN_DIR, machine.hardware, vm.cloudinit_seed, self._drives(vm), keeps_lease=keeps_lease)
        running = self.running = RunningVm(qemu, K3sPlayer(machine))
        inside.agent = RealAgent(machine, RUN_DIR / "agent")
        live = self._watched(self._live)
        UpToTheNetwork(machine, seed, self._leases, lambda: machine.background(live(running))).start()

    async def _live(self, running: RunningVm) -> None:
        """Connect the VM to the emulator until QEMU exits."""
        machine = running.k3s.guest
        lease_address(LEASES_DIR, machine.hardware.nics[0].mac, machine.address)
        control = machine.files = Control(machine.address)

        async def play_k3s(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            with closing(writer):
                machine.boot_id = control.read(BOOT_ID).decode().strip()
                await running.k3s.play(reader, writer)

        def accept(*streams: object) -> None:
            machine.background(self._watched(play_k3s)(*streams))

        machine.background(self._watched(_follow_heartbeat)(running, control))
        with closing(await asyncio.start_server(accept, GATEWAY, _K3S_PORT)):
            while running.qemu.is_running():
                await asyncio.sleep(_POLL_S)
        if running.qemu.monitor.shutdown_reason == "guest-reset":
            machine.systemd.reboot()
        else:
            machine.systemd.power_off()

    def _cut(self, inside: Inside) -> None:
        machine = inside.machine
        if running := self._running_as(machine):
            for process in list(running.k3s.services):
                running.k3s.stop(process)
            running.qemu.stop()
            machine.files = machine.disk.files
            self.running = None
        super()._cut(inside)

    def _running_as(self, machine: Machine | None) -> RunningVm | None:
        return self.running if self.running and self.running.k3s.guest is machine else None

    def _drives(self, vm: Vm) -> list[Drive]:
        return [Drive(disk.slot, disk.serial, self._file(disk), disk.volume.size_bytes) for disk in self._plugged(vm)]

    def _file(self, disk: Plugged) -> Path:
        """Return a disk's file, which is created on first use. An OS disk starts with the content of the image."""
        if disk.volume not in self._files:
            file = self._files[disk.volume] = RUN_DIR / f"disk-{len(self._files)}.qcow2"
            backing = ["-F", "raw", "-b", CACHE_DIR / "disk.raw"] if disk.partitions else []
            call("qemu-img", "create", "-f", "qcow2", *backing, file, disk.volume.size_bytes)
        return self._files[disk.volume]


async def _follow_heartbeat(running: RunningVm, control: Control) -> None:
    """Let the emulated kubelet report only while the VM works, which a frozen or crashed one does not."""
    while True:
        is_responding = await asyncio.to_thread(control.can_write)
        if is_responding != running.is_responding:
            running.is_responding = is_responding
            for program in running.k3s.services.values():
                (program.resume if is_responding else program.pause)()
        await asyncio.sleep(_HEARTBEAT_S)
