"""Existing k3s servers outside Proxmox. They run unless a fault stops them."""

from __future__ import annotations

import hashlib
import uuid
from dataclasses import dataclass
from typing import TYPE_CHECKING

from pvelab.guest import ubuntu
from pvelab.guest.machine import Disk, GuestMachine, Hardware, Nic, Surroundings
from pvelab.guest.systemd import ADMIN_FOLDER, WANTS_FOLDER
from pvelab.k3s.installer import BINARY, KUBECTL, unit_text
from pvelab.k3s.settings import CONFIG_FILE

if TYPE_CHECKING:
    from pvelab.clock import LabClock
    from pvelab.network.certs import SshKeyPair

USER = "ubuntu"
_DISK_BYTES = 40 << 30
_UNIT = f"{ADMIN_FOLDER}/k3s.service"


@dataclass(frozen=True, slots=True)
class ExistingServer:
    """An external server and its logins. `datastore` is etcd or sqlite, and `config` is its k3s config.yaml.

    If `joins` is set, the config has another server's address and the token. Otherwise, the server creates a cluster.
    """

    address: str
    version: str
    binary: bytes
    host_key: SshKeyPair
    authorized_key: str
    hostname: str = "k3s-server"
    datastore: str = "etcd"
    config: str = ""
    joins: bool = False

    def installed(self, clock: LabClock) -> Disk:
        """A disk with Ubuntu and k3s, set up but not started yet."""
        disk = ubuntu.new_disk(clock, _DISK_BYTES)
        ubuntu.set_hostname(disk, self.hostname)
        ubuntu.new_identity(disk)
        ubuntu.keep_host_key(disk, self.host_key)
        ubuntu.add_account(disk, USER, [self.authorized_key], sudo=True)
        founds_etcd = self.datastore == "etcd" and not self.joins
        words = ("server", "--cluster-init") if founds_etcd else ("server",)
        disk.files.provide(BINARY, self.binary, mode=0o755)
        disk.files.make_link(KUBECTL, "k3s")
        disk.files.provide(_UNIT, unit_text(_UNIT, words).encode())
        disk.files.provide(f"{_UNIT}.env", mode=0o600)
        disk.files.make_link(f"{WANTS_FOLDER}/k3s.service", _UNIT)
        if self.config:
            disk.files.provide(CONFIG_FILE, self.config.encode(), mode=0o600)
        disk.boots = 1
        return disk

    def switched_on(self, disk: Disk, surroundings: Surroundings) -> GuestMachine:
        """Return the running machine, without a boot delay, and start its k3s."""
        nic = Nic("ens3", _mac(self.hostname), self.address, is_up=True)
        system_uuid = str(uuid.uuid5(uuid.NAMESPACE_DNS, self.hostname))
        machine = GuestMachine(disk, Hardware(system_uuid, disk_bytes=_DISK_BYTES, nics=(nic,)), surroundings)
        machine.address, machine.hostname, machine.name = self.address, self.hostname, self.hostname
        machine.has_sshd = machine.is_booted = True
        machine.cloud_init.status = "done"
        machine.systemd.boot()
        return machine


def _mac(hostname: str) -> str:
    """The address of its network card, the same at every start."""
    return f"52:54:00:{hashlib.sha256(hostname.encode()).digest()[:3].hex(':')}"
