"""Builds VMs as homelab creates them: with a data disk for k3s, or without one as in earlier versions.

tests/e2e/invariants/test_seeds_match_homelab.py compares them with VMs that homelab has created.
"""

from __future__ import annotations

import hashlib
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING
from uuid import uuid4

import yaml

from pvelab.admin import Admin
from pvelab.catalogue import UnknownChoice
from pvelab.guest import ubuntu
from pvelab.guest.mounts import FSTAB
from pvelab.k3s.installer import INSTALL_SCRIPT
from pvelab.k3s.settings import CONFIG_FILE
from pvelab.network.addresses import K3S_PORT
from pvelab.proxmox.rules.images import parse_size
from pvelab.spec import GIB, NodeSpec

if TYPE_CHECKING:
    from pvelab.network.machines import Machine
    from pvelab.proxmox.state import Vm
    from pvelab.site import Site

MADE_BY_HOMELAB = "Made by homelab. Its settings come from .env; changes by hand are kept until the VM is replaced."
"""What every VM that homelab makes has in its notes."""
CAUTION = (
    "Keep the lines that begin like this one, because homelab needs these records. "
    "A manual run rebuilds a stopped VM, unless the command homelab stop has turned it off."
)
CLAIMED_S = 1800
"""How long other runs leave a VM alone that one is making."""
LARGEST_SYSTEM_BYTES = 16 * GIB
SLOT, SERIAL = "scsi20", "homelab-data"
DEVICE = "/dev/sdb"
PACKAGES = ("nfs-common", "open-iscsi")
"""What Longhorn and volumes on NFS need."""
FOLDER = "/var/lib/homelab"
DATA = f"{FOLDER}/data"
HOURLY_JOB = f"flock /run/homelab-belongings.lock sh {FOLDER}/save-belongings.sh"
FOLDERS = ("/var/lib/rancher", "/var/lib/kubelet", "/var/lib/longhorn", "/etc/rancher")
FSTAB_LINES = f"{DATA} ext4 nofail,private,x-systemd.device-timeout=300s 0 2\n" + "".join(
    f"{DATA}{folder} {folder} none bind,nofail 0 0\n" for folder in FOLDERS
)
GUEST_FILES = Path(__file__).parents[2] / "homelab" / "guest" / "files"
"""The files that homelab installs in its VMs."""
PROGRAMS = (
    *("before-k3s.sh", "k3s_files.py", "record_pod_mounts.py", "save-belongings.sh", "save-system-files.sh"),
    *("protect-dns.sh", "scan_os_disk.py", "select_home_files.py", "wait-for-services.sh"),
)
INSTALLED_FILES = {
    **{f"{FOLDER}/{name}": name for name in PROGRAMS},
    "/etc/cloud/cloud.cfg.d/99-homelab.cfg": "homelab-cloud-init.cfg",
    "/etc/cron.d/homelab-belongings": "homelab-belongings.cron",
    "/etc/multipath/conf.d/homelab-longhorn.conf": "homelab-multipath.conf",
    "/etc/sysctl.d/10-homelab-inotify.conf": "homelab-inotify.conf",
    "/etc/systemd/system/homelab-belongings.service": "homelab-belongings.service",
    "/etc/systemd/system/k3s.service.d/homelab-data.conf": "homelab-data.conf",
    "/etc/systemd/system/k3s-agent.service.d/homelab-data.conf": "homelab-data.conf",
}
"""The names in GUEST_FILES, by their paths in a VM."""
FILES = {path: (GUEST_FILES / name).read_text("utf-8") for path, name in INSTALLED_FILES.items()}


@dataclass(frozen=True, slots=True)
class HomelabVms:
    """Creates VMs with 2 `disks`, or with 1 as earlier versions of homelab did. Raises UnknownChoice."""

    site: Site
    disks: int

    def __post_init__(self) -> None:
        if self.disks not in (1, 2):
            raise UnknownChoice(f"disks={self.disks}: give 2, or 1 for VMs of earlier versions")

    @property
    def have_data_disk(self) -> bool:
        """Is the data of k3s on a disk of its own?"""
        return self.disks > 1

    @property
    def admin(self) -> Admin:
        """The administrator who builds the VMs."""
        return Admin(self.site)

    @property
    def system_size(self) -> str:
        """The size of the OS disk, in the notation of Proxmox."""
        return f"{self._system_bytes // GIB}G"

    async def create(self, node: NodeSpec, position: int = 1) -> Vm:
        """Make a node's VM; it is not started, its disk is as large as the image, and nobody has logged in yet."""
        own = {"tags": "homelab;homelab-unfinished", "description": MADE_BY_HOMELAB}
        if position > 1:
            own["name"] = f"k3s-vm-{node.name}-{position}"
        if self.have_data_disk:
            data_gib = (parse_size(self.site.spec.disk_size) - self._system_bytes) // GIB
            storage = node.disk_storage or node.storage
            own[SLOT] = f"{storage}:{data_gib},serial={SERIAL},discard=on,iothread=1"
            claim = f"being made by lab-0c9a41d7 until {_stamp(self.site.clock.now() + CLAIMED_S)}"
            unused = ("data disk not used yet", "SSH host key not seen yet")
            own["description"] = _notes(*self._image_lines, *unused, claim)
        return await self.admin.create_vm(node, **own)

    async def start(self, vm: Vm) -> None:
        """Resize the OS disk and start the VM."""
        await self.admin.grow_and_start(vm, self.system_size)

    async def finish(self, vm: Vm) -> None:
        """Wait until the VM has booted, and prepare it for k3s."""
        await self.admin.wait_for_boot(vm, *(PACKAGES if self.have_data_disk else ()))
        description = MADE_BY_HOMELAB
        if self.have_data_disk:
            machine = self.site.guests.machine_in(vm)
            await self._use_data_disk(machine)
            await self._provision(machine)
            key = " ".join(machine.files.read(f"{ubuntu.HOST_KEY}.pub").decode().split()[:2])
            uuid, volume = vm.config["smbios1"].removeprefix("uuid="), vm.config[SLOT].partition(",")[0]
            since = f"in use since {_stamp(self.site.clock.now())}, generation {vm.config['vmgenid']}"
            disk = (f"data disk {volume}, {since}", "data disk mounted by UUID")
            job = f"hourly job 6 installed on {vm.config['scsi0'].partition(',')[0]}"
            description = _notes(*self._image_lines, f"SSH host key of {uuid}: {key}", *disk, job)
        await self._note(vm, tags="homelab", description=description)

    async def found(self, vm: Vm) -> None:
        """Create a cluster with etcd in the VM."""
        await self._install(vm, "server", {"cluster-init": True})

    async def join(self, vm: Vm, role: str) -> None:
        """Install k3s in the VM, and wait until its Node is Ready and, if it is a server, votes."""
        existing = self.site.first_server()
        is_short_lived = self.have_data_disk and role == "agent"
        find_token = "k3s token create --ttl 75m" if is_short_lived else "cat /var/lib/rancher/k3s/server/token"
        token = (await self.admin.shell(existing, find_token)).strip()
        await self._install(vm, role, {"server": f"https://{existing.address}:{K3S_PORT}", "token": token})
        if is_short_lived:
            await self.admin.shell(existing, f"k3s token delete {token.rpartition('::')[2].partition('.')[0]}")

    async def _install(self, vm: Vm, role: str, settings: dict[str, object]) -> None:
        machine = self.site.guests.machine_in(vm)
        if self.have_data_disk:
            settings |= {"node-name": vm.name, "node-label": [f"topology.kubernetes.io/zone={vm.node}"]}
            machine.files.provide(f"{FOLDER}/install-k3s.sh", INSTALL_SCRIPT.encode(), mode=0o600)
        settings |= self.site.k3s_settings if role == "server" else {}
        machine.files.provide(CONFIG_FILE, yaml.safe_dump(settings, sort_keys=False).encode(), mode=0o600)
        await self.admin.install_k3s(machine, role)
        await self.admin.wait_for_member(vm.name, is_server=role == "server")
        ca_hash = next(iter(self.site.guests.clusters.by_hash))
        description = f"{vm.config['description']}\n\nhomelab: member of k3s cluster {ca_hash[:12]}"
        tags = f"homelab;homelab-{role}" if self.have_data_disk else "homelab"
        await self._note(vm, tags=tags, description=description)

    async def _use_data_disk(self, machine: Machine) -> None:
        """Mount the k3s directories from the data disk, as the VM's first OS does."""
        await self.admin.shell(machine, f"mkfs.ext4 -q -L {SERIAL} {DEVICE}")
        uuid = (await self.admin.shell(machine, f"blkid -p -o value -s UUID {DEVICE}")).strip()
        files = machine.files
        files.write(FSTAB, files.read(FSTAB) + f"UUID={uuid} {FSTAB_LINES}".encode())
        for path, text in FILES.items():
            files.provide(path, text.encode())
        on_disk = " ".join(f"{DATA}{folder}" for folder in FOLDERS)
        mounts = " && ".join(f"mount {folder}" for folder in FOLDERS)
        await self.admin.shell(machine, f"mkdir -p {DATA} {' '.join(FOLDERS)} && mount {DATA} && chmod 700 {DATA}")
        await self.admin.shell(machine, f"mkdir -p {on_disk} && {mounts}")
        system_id = uuid4().hex.encode()
        for place in (FOLDER, DATA):
            files.provide(f"{place}/system-id", system_id)
        await self.admin.shell(machine, "systemctl daemon-reload")

    async def _provision(self, machine: Machine) -> None:
        """Apply the defaults, write the marker, and run the hourly job for the first time."""
        machine.files.provide(f"{FOLDER}/image-time", f"{self.site.image_built_at:.0f}\n".encode())
        for command in (
            "sysctl -p /etc/sysctl.d/10-homelab-inotify.conf",
            f"python3 {FOLDER}/scan_os_disk.py mark",
            "systemctl enable --now homelab-belongings",
            HOURLY_JOB,
        ):
            await self.admin.shell(machine, command)

    async def _note(self, vm: Vm, **settings: str) -> None:
        await self.admin.call("PUT", f"/nodes/{vm.node}/qemu/{vm.vmid}/config", **settings)

    @property
    def _system_bytes(self) -> int:
        """Return the OS disk's size: the whole size with one disk, and otherwise 16 GiB or half, whichever is less."""
        whole = parse_size(self.site.spec.disk_size)
        return min(LARGEST_SYSTEM_BYTES, whole // 2) if self.have_data_disk else whole

    @property
    def _image_lines(self) -> tuple[str, str]:
        """Return the record of the image for the VM's notes."""
        image = f"image {hashlib.sha256(self.site.image).hexdigest()[:12]}"
        return f"{image} of {_stamp(self.site.image_built_at)}", f"{image} is named {self.site.spec.image_name}"


def _notes(*lines: str) -> str:
    return "\n\n".join([MADE_BY_HOMELAB, *(f"homelab: {line}" for line in (CAUTION, *lines))])


def _stamp(at: float) -> str:
    return datetime.fromtimestamp(at, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
