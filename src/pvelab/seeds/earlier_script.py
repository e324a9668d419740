"""A k3s cluster whose VMs an earlier script made, under the names that homelab would give them."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING
from urllib.parse import quote

from pvelab.admin import USER, Admin
from pvelab.catalogue import UnknownChoice
from pvelab.k3s.installer import BINARY
from pvelab.k3s.release import k3s_binary
from pvelab.network.addresses import K3S_PORT
from pvelab.spec import OLD_LOCAL

if TYPE_CHECKING:
    from pvelab.proxmox.state import Vm
    from pvelab.site import Site
    from pvelab.spec import NodeSpec

SNIPPET = "snippets/k3s-node.yaml"
SERVER_FLAGS = "--disable servicelb --write-kubeconfig-mode 644"
FIRST_VMID = 105


@dataclass(frozen=True, slots=True)
class EarlierScript:
    """The first `vms` nodes have a VM each. The first `servers` of those are k3s servers, and the others agents."""

    servers: int = 3
    snippet: int = 1
    datastore: str = "etcd"
    vms: int = 3
    prefix: str = ""

    def check(self, node_count: int) -> None:
        """Raises UnknownChoice."""
        if not 1 <= self.vms <= node_count:
            raise UnknownChoice(f"vms={self.vms}: give 1 to {node_count}")
        if not 1 <= self.servers <= self.vms:
            raise UnknownChoice(f"servers={self.servers}: give 1 to {self.vms}")
        if self.datastore != "etcd" and (self.datastore, self.servers) != ("sqlite", 1):
            raise UnknownChoice(f"datastore={self.datastore}: give etcd, or sqlite with servers=1")


async def build(site: Site, plan: EarlierScript) -> None:
    """Create the VMs, and install k3s so that its flags and token are only in the systemd unit."""
    plan.check(len(site.spec.nodes))
    admin, variables = Admin(site), "INSTALL_K3S_SKIP_DOWNLOAD=true"
    content = (*OLD_LOCAL.content, "snippets") if plan.snippet else OLD_LOCAL.content  # the hosts are old too
    await admin.call("PUT", "/storage/local", content=",".join(content))

    for number, node in enumerate(site.spec.nodes[: plan.vms], start=1):
        name = f"{plan.prefix}{number}" if plan.prefix else f"k3s-vm-{node.name}"
        vm = await _start_vm(admin, node, name, has_snippet=bool(plan.snippet))
        is_server = number <= plan.servers
        words = f"server {SERVER_FLAGS}" if is_server else "agent"
        if number == 1 and plan.datastore == "etcd":
            words += " --cluster-init"

        machine = site.guests.machine_in(vm)
        machine.files.provide(BINARY, k3s_binary(site.spec.k3s_version), mode=0o755)
        await admin.shell(machine, f"{variables} pvelab-k3s-install {words}")
        await admin.wait_for_member(vm.name, is_server=is_server)

        if is_server:
            site.k3s_machines.append(vm.name)
        if number == 1:
            token = await admin.shell(machine, "cat /var/lib/rancher/k3s/server/token")
            variables += f" K3S_URL=https://{machine.address}:{K3S_PORT} K3S_TOKEN={token.strip()}"
    await admin.wait_for_pods()


async def _start_vm(admin: Admin, node: NodeSpec, name: str, *, has_snippet: bool) -> Vm:
    site, storage = admin.site, node.disk_storage or node.storage
    host, key = site.world.nodes[node.name], site.identity.person.public_line
    vmid, image = FIRST_VMID + len(site.world.vms), f"/var/lib/vz/template/iso/{site.spec.image_name}"
    host.files.provide(image, site.image)
    settings = {
        "name": name,
        "cores": str(max(1, int(node.cpus * node.cpu_ratio))),
        "memory": str(int(node.memory_mib * node.memory_ratio)),
        "scsihw": "virtio-scsi-pci",
        "scsi0": f"{storage}:0,import-from={image}",
        "ide2": f"{storage}:cloudinit",
        "boot": "order=scsi0",
        "agent": "1",
        "ciuser": USER,
        "sshkeys": quote(f"{key}\n", safe=""),
        "ipconfig0": "ip=dhcp",
    }
    settings |= {f"net{position}": f"virtio,bridge={bridge}" for position, bridge in enumerate(node.bridges)}
    if has_snippet:
        host.files.provide(f"/var/lib/vz/{SNIPPET}", _write_user_data(name, key).encode())
        settings["cicustom"] = f"user=local:{SNIPPET}"

    await admin.task("POST", f"/nodes/{node.name}/qemu", vmid=str(vmid), **settings)
    vm = site.world.vms[vmid]
    await admin.grow_and_start(vm, site.spec.disk_size)
    await admin.wait_for_boot(vm)
    return vm


def _write_user_data(hostname: str, key: str) -> str:
    return (
        "#cloud-config\n"
        f"hostname: {hostname}\n"
        f"ssh_authorized_keys: [{key}]\n"
        "packages: [qemu-guest-agent, nfs-common]\n"
        "runcmd:\n"
        "- systemctl start qemu-guest-agent\n"
    )
