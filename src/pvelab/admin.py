"""A simulated administrator who builds the seeds, with root access to the nodes and guests."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any
from urllib.parse import quote

from pvelab.k3s.installer import BINARY
from pvelab.k3s.release import k3s_binary
from pvelab.kubernetes import kube_nodes
from pvelab.network.machines import Machine
from pvelab.proxmox import workers
from pvelab.proxmox.api import ROOT_SSH, Api
from pvelab.spec import NodeSpec

if TYPE_CHECKING:
    from pvelab.guest.external_servers import ExistingServer
    from pvelab.proxmox.state import Vm
    from pvelab.site import Site

USER = "ubuntu"
FIRST_VMID = 100
_IMAGE_ON_NODE = "/root/cloud.img"
_PATIENCE_S = 900.0
_LOOK_EVERY_S = 1.0


class SeedFailed(Exception):
    """A command or task of the administrator failed."""


@dataclass(frozen=True, slots=True)
class Admin:
    """Builds the state of a seed through the normal API and commands, in the simulated past."""

    site: Site

    async def wait(self, seconds: float) -> None:
        """Advance simulated time."""
        await self.site.clock.sleep(seconds)

    async def call(self, method: str, path: str, **params: str) -> Any:
        """Call the API as root on the node in the path, and return the data."""
        node = path.split("/")[2] if path.startswith("/nodes/") else next(iter(self.site.world.nodes))
        answer = await Api(self.site.world).call(method, path, params, ROOT_SSH, node)
        return answer.data

    async def task(self, method: str, path: str, **params: str) -> None:
        """Start a task and wait for it. Raises SeedFailed if it fails."""
        upid = await self.call(method, path, **params)
        task = await workers.wait(self.site.world, upid)
        if task.exitstatus != "OK":
            raise SeedFailed(f"{method} {path}: {task.exitstatus}")

    async def start_existing(self, server: ExistingServer) -> None:
        """Start an external k3s server, and wait until its Node is Ready and, with etcd, it is a voter."""
        self.site.guests.start_existing(server)
        await self.wait_for_member(server.hostname, is_server=True)

    async def wait_for_member(self, name: str, *, is_server: bool) -> None:
        """Wait until a Node is Ready. A server with etcd must also be a voter."""
        await self._until(lambda: self._has_joined(name, is_server=is_server), f"join of {name}")

    async def wait_for_pods(self) -> None:
        """Wait until the system pods of k3s are running."""
        await self._until(self._runs_pods, "start of the cluster's pods")

    async def create_vm(self, spec: NodeSpec, slot: str = "scsi0", /, **own: str) -> Vm:
        """Create a node's VM from the cloud image. `own` overrides the default settings.

        It is not started, and its disk is as large as the image.
        """
        world = self.site.world
        vmid = max(world.vms, default=FIRST_VMID - 1) + 1
        node = world.nodes[spec.name]
        node.files.provide(_IMAGE_ON_NODE, self.site.image)
        await self.task("POST", f"/nodes/{spec.name}/qemu", vmid=str(vmid), **self._settings(spec, slot) | own)
        node.files.remove(_IMAGE_ON_NODE)
        return world.vms[vmid]

    async def grow_and_start(self, vm: Vm, size: str) -> None:
        """Resize the OS disk and start the VM."""
        base = f"/nodes/{vm.node}/qemu/{vm.vmid}"
        await self.task("PUT", f"{base}/resize", disk="scsi0", size=size)
        await self.task("POST", f"{base}/status/start")

    async def wait_for_cloud_init(self, vm: Vm) -> None:
        """Wait until cloud-init has finished."""
        machine = self.site.guests.machine_in(vm)
        await self._until(lambda: machine.cloud_init.status == "done", f"boot of {vm.name}")

    async def wait_for_boot(self, vm: Vm, *packages: str) -> None:
        """Wait until cloud-init has finished, then install packages and the guest agent, which the image lacks."""
        await self.wait_for_cloud_init(vm)
        machine = self.site.guests.machine_in(vm)
        await self.shell(machine, f"apt-get update && apt-get install -y {' '.join((*packages, 'qemu-guest-agent'))}")
        await self.shell(machine, "systemctl start qemu-guest-agent")

    async def install_k3s(self, machine: Machine, words: str, variables: str = "") -> None:
        """Install k3s. `words` is `server` or `agent` with any flags, and `variables` are set for the script."""
        machine.files.provide(BINARY, k3s_binary(self.site.spec.k3s_version), mode=0o755)
        install = f"INSTALL_K3S_SKIP_DOWNLOAD=true INSTALL_K3S_EXEC='{words}' pvelab-k3s-install"
        await self.shell(machine, f"{variables} {install}".strip())

    async def shell(self, machine: Machine, line: str, stdin: bytes = b"") -> str:
        """Run a command line as root on a machine, and return its output. Raises SeedFailed."""
        result = await self.site.guests.run_as_root(machine, line, stdin)
        if result.exit_code:
            raise SeedFailed(f"{machine.hostname}: {line!r} ended with {result.exit_code}: {result.err.decode()}")
        return result.out.decode()

    def _settings(self, spec: NodeSpec, slot: str) -> dict[str, str]:
        storage = spec.disk_storage or spec.storage
        iothread = ",iothread=1" if slot.startswith(("scsi", "virtio")) else ""
        found = {
            "name": f"k3s-vm-{spec.name}",
            "cores": str(max(1, int(spec.cpus * spec.cpu_ratio))),
            "memory": str(int(spec.memory_mib * spec.memory_ratio)),
            "cpu": "host",
            "ostype": "l26",
            "scsihw": "virtio-scsi-single",
            slot: f"{storage}:0,import-from={_IMAGE_ON_NODE},discard=on{iothread}",
            "ide2": f"{storage}:cloudinit",
            "boot": f"order={slot}",
            "serial0": "socket",
            "agent": "1",
            "onboot": "1",
            "ciuser": USER,
            "ciupgrade": "0",
            "sshkeys": quote(f"{self.site.identity.person.public_line}\n", safe=""),
            "ipconfig0": "ip=dhcp",
        }
        return found | {f"net{position}": f"virtio,bridge={bridge}" for position, bridge in enumerate(spec.bridges)}

    def _has_joined(self, name: str, *, is_server: bool) -> bool:
        """Return whether the Node is Ready. A server also needs its role label and, with etcd, its vote."""
        cluster = next(iter(self.site.guests.clusters.by_hash.values()), None)
        node = cluster.store.find("nodes", name) if cluster else None
        if cluster is None or node is None or not kube_nodes.is_ready(node):
            return False
        votes = kube_nodes.condition(node, "EtcdIsVoter").get("status") == "True"
        return not is_server or (kube_nodes.is_server(node) and (votes or not cluster.has_etcd))

    def _runs_pods(self) -> bool:
        """Return whether every pod in the cluster is running."""
        return all(pod["status"]["phase"] == "Running" for pod in self.site.first_cluster().store.list("pods"))

    async def _until(self, condition: Callable[[], bool], what: str) -> None:
        waited_s = 0.0
        while not condition():
            if waited_s > _PATIENCE_S:
                raise SeedFailed(f"{what}: not done after {_PATIENCE_S:g} s")
            await self.wait(_LOOK_EVERY_S)
            waited_s += _LOOK_EVERY_S
