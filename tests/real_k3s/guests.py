"""Runs real Linux and a real k3s in the emulator's guests. Only Proxmox stays emulated."""

from __future__ import annotations

import asyncio
import os
import shutil
from dataclasses import dataclass, field
from pathlib import Path

from pvelab.guest.disks import DataDisk
from pvelab.guest.guests import Guests
from pvelab.guest.machine import Disk
from pvelab.proxmox.state import Vm, Volume
from real.container import call, make_bridge
from real.guests import RealGuests
from real_k3s.container import K3sContainer, make_layer

FIRST_OCTET = 10
"""k3s rejects loopback addresses for nodes."""
_SERVICES = ("10.10.0.1", "10.10.1.0/24", "10.10.4.1")
"""The gateway, the Proxmox hosts and the download server. Every other address is looked for on the guests' bridge."""


def prepare_namespaces() -> None:
    """Prepare the namespaces that scripts/real-k3s has created. The network has no route out."""
    assert call("ip", "-brief", "link", "show", "up") == "", "this needs a new network namespace"
    call("ip", "link", "set", "lo", "up")
    for addresses in _SERVICES:
        call("ip", "route", "add", "local", addresses, "dev", "lo")
    Path("/proc/sys/net/ipv4/ip_forward").write_text("1")  # so that a packet for the internet is refused at once
    call("mount", "--mkdir", "-t", "tmpfs", "nspawn", "/run/systemd/nspawn")  # guests of two labs have the same names


@dataclass(eq=False)
class K3sGuests(RealGuests):
    first_octet = FIRST_OCTET
    _container = K3sContainer

    _copies: dict[object, Path] = field(default_factory=dict)
    """The real content that belongs to each result of `read_disk`."""

    def __post_init__(self) -> None:
        super().__post_init__()
        call("ip", "address", "add", f"{self.network.gateway}/16", "dev", make_bridge(self.network))
        make_layer(name_server=self.network.gateway)

    def container_of(self, vm: Vm) -> K3sContainer | None:
        """Return a VM's container once its systemd has started."""
        real = self._real.get(self.machine_if_on(vm))
        return real.container if real and real.container.pid and real.container.exit_code is None else None

    def begin_shutdown(self, vm: Vm) -> float:
        if container := self.container_of(vm):
            container.press_power_button()
        return 0.0

    def is_stopping_services(self, vm: Vm) -> bool:
        """A shutdown lasts until the container has exited."""
        return self.container_of(vm) is not None

    def save_disk(self, volume: Volume, snapshot: str) -> None:
        self._saved[volume, snapshot] = self.read_disk(volume)

    def restore_disk(self, volume: Volume, snapshot: str) -> None:
        self._disks.pop(volume, None)
        self._discard(volume)
        self.write_disk(volume, self._saved.get((volume, snapshot)))

    def read_disk(self, volume: Volume) -> Disk | DataDisk | None:
        contents, place = Guests.read_disk(self, volume), self._place(volume)
        if contents and place.exists():
            self._hold_still(volume)
            self._copies[contents] = _copy(place, self._new_place())
        return contents

    def write_disk(self, volume: Volume, contents: object) -> None:
        Guests.write_disk(self, volume, contents)
        if contents in self._copies:
            self._discard(volume)
            _copy(self._copies[contents], self._place(volume))

    def find_copy(self, contents: object) -> Path:
        """Return the real content that belongs to a result of `read_disk`."""
        return self._copies[contents]

    def _hold_still(self, volume: Volume) -> None:
        """Freeze the guest that uses a disk until the emulator's next step, in which it copies all of its disks."""
        for machine, real in self._real.items():
            if not machine.is_paused and any(one.volume is volume for one in machine.devices.disks.values()):
                real.container.freeze(True)
                asyncio.get_running_loop().call_soon(real.container.freeze, False)
                os.sync()

    def _discard(self, volume: Volume) -> None:
        place = self._places.pop(volume, None)
        if place and place.is_dir():
            shutil.rmtree(place)
        elif place:
            place.unlink(missing_ok=True)


def _copy(source: Path, target: Path) -> Path:
    """Copy the file of a data disk, or the directory of an OS disk."""
    if source.is_dir():
        target.mkdir()
        call("cp", "--archive", "--sparse=always", source / "upper", target)
    else:
        call("cp", "--sparse=always", source, target)
    return target
