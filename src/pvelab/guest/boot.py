"""The stages of a boot in simulated time: kernel, network, sshd and the end of cloud-init."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from pvelab.guest import apt, cloud_init, mounts, netplan, sysctl, ubuntu
from pvelab.guest.cloud_init import Seed
from pvelab.guest.defects import Defect

if TYPE_CHECKING:
    from pvelab.guest.machine import GuestMachine, Nic
    from pvelab.guest.network import Leases


@dataclass(frozen=True, slots=True)
class Pace:
    """When each stage is reached, counted from power on."""

    network_s: float
    sshd_s: float
    final_s: float


FIRST_BOOT = Pace(network_s=12.0, sshd_s=20.0, final_s=25.0)
LATER_BOOT = Pace(network_s=6.0, sshd_s=10.0, final_s=12.0)
AGENT_S = 3.0
"""At later boots, the time from the start of sshd until udev sees the guest agent's port and starts the agent."""
CLOUD_INIT_OFF = "/etc/cloud/cloud-init.disabled"
"""An OS with this file ignores its cloud-init drive."""


@dataclass(slots=True, eq=False)
class Boot:
    """One start of a machine from its disk and its cloud-init drive, if it has one."""

    guest: GuestMachine
    seed: Seed | None
    leases: Leases
    up: Callable[[], None]
    """sshd listens from now on."""
    is_new: bool = False

    def __post_init__(self) -> None:
        if self.guest.files.is_file(CLOUD_INIT_OFF):
            self.seed = None

    def start(self) -> None:
        """Schedule all stages. A power cut cancels them."""
        disk = self.guest.disk
        pace = LATER_BOOT if disk.boots else FIRST_BOOT
        disk.boots += 1
        ubuntu.new_identity(disk, self.guest.hardware.system_uuid)
        self.guest.hostname = disk.files.read("/etc/hostname").decode().strip()
        sysctl.load_at_boot(self.guest)
        if not mounts.mount_all(self.guest):
            return
        self.guest.has_os = True
        if self.guest.defect_values(Defect.EMERGENCY_MODE):
            self.guest.is_in_emergency_mode = True
            return
        delay_s = sum(how for how in self.guest.defect_values(Defect.SLOW_BOOT) if isinstance(how, float))
        self.guest.after(delay_s + pace.network_s, self._network)
        self.guest.after(delay_s + pace.sshd_s, self._sshd)
        self.guest.after(delay_s + pace.final_s, self._final)

    def _network(self) -> None:
        guest = self.guest
        guest.files.mounted[0].total_bytes = max(guest.hardware.disk_bytes, ubuntu.LEAST_BYTES)
        if self.seed is None:
            guest.cloud_init.status = "disabled"
        else:
            self.is_new = cloud_init.begin(guest, self.seed)
            guest.disk.network_seed = self.seed
        seed = guest.disk.network_seed if guest.files.is_file(CLOUD_INIT_OFF) else self.seed
        nics = tuple(self._with_address(nic, seed) for nic in guest.hardware.nics)
        guest.hardware = replace(guest.hardware, nics=nics)
        guest.address = next((nic.address for nic in nics if nic.address), "")

    def _with_address(self, nic: Nic, seed: Seed | None) -> Nic:
        mac = nic.mac.lower()
        if seed is None or mac not in seed.addresses:
            return netplan.configure(self.guest, nic, self.leases)
        address, prefix = seed.addresses[mac]
        if any(
            isinstance(boots, int) and self.guest.disk.boots <= boots
            for boots in self.guest.defect_values(Defect.LATE_ADDRESS)
        ):
            address = ""
        if address:
            nic = replace(nic, gateway=seed.gateways.get(mac, ""), name_servers=seed.name_servers)
        leased = "" if address else self.leases.ask(self.guest.machine_id, mac)
        return replace(nic, address=address or leased, prefix=prefix, is_up=True, is_dynamic=not address)

    def _sshd(self) -> None:
        guest = self.guest
        if not guest.files.is_file(ubuntu.HOST_KEY):
            ubuntu.keep_host_key(guest.disk)
        guest.has_sshd = True
        guest.systemd.boot()
        if apt.has_agent(guest) and guest.hardware.has_agent_port:
            guest.after(AGENT_S, lambda: guest.systemd.start(guest.systemd.find(ubuntu.AGENT_UNIT)))
        self.up()

    def _final(self) -> None:
        self.guest.is_booted = True
        if self.seed is not None:
            cloud_init.finish(self.guest, self.seed, is_new=self.is_new)
