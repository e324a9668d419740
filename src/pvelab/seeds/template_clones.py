"""A k3s cluster that someone built without homelab, from clones of a template on each node."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from pvelab.admin import Admin
from pvelab.network.addresses import K3S_PORT

if TYPE_CHECKING:
    from pvelab.proxmox.state import Vm
    from pvelab.site import Site
    from pvelab.spec import NodeSpec

SNIPPET = "snippets/k3s-vendor.yaml"
VENDOR_DATA = b"#cloud-config\npackages: [nfs-common]\n"


class Style(NamedTuple):
    """One way in which people set up a template and its clones."""

    slot: str
    user: str
    is_linked: bool
    has_snippet: bool


STYLES = (
    Style("scsi0", "ops", is_linked=False, has_snippet=False),
    Style("virtio0", "ops", is_linked=True, has_snippet=True),
    Style("sata0", "ansible", is_linked=True, has_snippet=False),
)


async def build(site: Site, servers: int, domain: str, *, has_agent: bool) -> None:
    """Clone one VM on each node, and install k3s with its flags on the command line, as most guides do."""
    admin = Admin(site)
    flags = "--cluster-init" if servers > 1 else ""
    for number, node in enumerate(site.spec.nodes, start=1):
        vm = await _start_clone(admin, node, number, domain, has_agent=has_agent)
        machine = site.guests.machine_in(vm)
        if domain:
            await admin.shell(machine, f"hostnamectl set-hostname {vm.name}")
        is_server = number <= servers
        await admin.install_k3s(machine, f"server {flags} --disable servicelb" if is_server else f"agent {flags}")
        await admin.wait_for_member(vm.name, is_server=is_server)
        if is_server:
            site.k3s_machines.append(vm.name)
        if number == 1:
            token = await admin.shell(machine, "cat /var/lib/rancher/k3s/server/token")
            flags = f"--server https://{machine.address}:{K3S_PORT} --token {token.strip()}"
    await admin.wait_for_pods()


async def _start_clone(admin: Admin, node: NodeSpec, number: int, domain: str, *, has_agent: bool) -> Vm:
    site = admin.site
    style = STYLES[(number - 1) % len(STYLES)]
    template = await admin.create_vm(node, style.slot, name="ubuntu-template", cores="2", memory="4096")
    vms = f"/nodes/{node.name}/qemu"
    vmid = template.vmid + 1
    await admin.task("POST", f"{vms}/{template.vmid}/template")
    await admin.task("POST", f"{vms}/{template.vmid}/clone", newid=str(vmid), full=str(int(not style.is_linked)))
    settings = {
        "name": f"kube-{number}.{domain}" if domain else f"kube-{number}",
        "agent": str(int(has_agent)),
        "ciuser": style.user,
        "description": "Managed by Terraform.",
        "tags": "terraform",
        "ipconfig0": f"ip={site.network.gateway.rsplit('.', 2)[0]}.200.{number}/16,gw={site.network.gateway}",
    }
    if style.has_snippet:
        site.world.nodes[node.name].files.provide(f"/var/lib/vz/{SNIPPET}", VENDOR_DATA)
        settings["cicustom"] = f"vendor=local:{SNIPPET}"
    await admin.call("PUT", f"{vms}/{vmid}/config", **settings)
    await admin.task("PUT", f"{vms}/{vmid}/resize", disk=style.slot, size="40G")
    await admin.task("POST", f"{vms}/{vmid}/status/start")
    vm = site.world.vms[vmid]
    await (admin.wait_for_boot(vm) if has_agent else admin.wait_for_cloud_init(vm))
    return vm
