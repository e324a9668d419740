"""A k3s cluster that someone built without homelab, from clones of a template on each node."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple

from pvelab.admin import Admin
from pvelab.catalogue import UnknownChoice
from pvelab.seeds import ubuntu_installer
from pvelab.seeds.layouts import LAYOUTS, Target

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


@dataclass(frozen=True, slots=True)
class TemplateClones:
    """The options of the seed."""

    servers: int = 1
    agent: int = 1
    domain: str = ""
    layout: str = "script"
    installer: int = 0
    dhcp: int = 0


async def build(site: Site, plan: TemplateClones) -> None:
    """Clone one VM on each node, and install k3s in it. Raises UnknownChoice."""
    if plan.servers < 1:
        raise UnknownChoice(f"servers={plan.servers}: give 1 or more")
    if plan.layout not in LAYOUTS:
        raise UnknownChoice(f"layout={plan.layout}: give one of {', '.join(LAYOUTS)}")

    admin = Admin(site)
    token = ""
    for number, node in enumerate(site.spec.nodes, start=1):
        vm = await _start_clone(admin, node, number, plan)
        if plan.installer:
            await ubuntu_installer.convert(admin, vm)
        machine = site.guests.machine_in(vm)
        if plan.domain:
            await admin.shell(machine, f"hostnamectl set-hostname {vm.name}")

        is_server = number <= plan.servers
        if is_server:
            site.k3s_machines.append(vm.name)
        target = Target(machine, is_server, plan.servers > 1, site.first_server().address, token)
        await LAYOUTS[plan.layout](admin, target)
        await admin.wait_for_member(vm.name, is_server=is_server)
        if number == 1:
            token = (await admin.shell(machine, "cat /var/lib/rancher/k3s/server/token")).strip()
    await admin.wait_for_pods()


async def _start_clone(admin: Admin, node: NodeSpec, number: int, plan: TemplateClones) -> Vm:
    site = admin.site
    style = STYLES[(number - 1) % len(STYLES)]
    template = await admin.create_vm(node, style.slot, name="ubuntu-template", cores="2", memory="4096")
    vms = f"/nodes/{node.name}/qemu"
    vmid = template.vmid + 1
    await admin.task("POST", f"{vms}/{template.vmid}/template")
    await admin.task("POST", f"{vms}/{template.vmid}/clone", newid=str(vmid), full=str(int(not style.is_linked)))
    settings = {
        "name": f"kube-{number}.{plan.domain}" if plan.domain else f"kube-{number}",
        "agent": str(int(bool(plan.agent))),
        "ciuser": style.user,
        "description": "Managed by Terraform.",
        "tags": "terraform",
        "ipconfig0": "ip=dhcp" if plan.dhcp else f"ip={site.network.prefix}200.{number}/16,gw={site.network.gateway}",
    }
    if style.has_snippet:
        site.world.nodes[node.name].files.provide(f"/var/lib/vz/{SNIPPET}", VENDOR_DATA)
        settings["cicustom"] = f"vendor=local:{SNIPPET}"
    await admin.call("PUT", f"{vms}/{vmid}/config", **settings)
    await admin.task("PUT", f"{vms}/{vmid}/resize", disk=style.slot, size="40G")
    await admin.task("POST", f"{vms}/{vmid}/status/start")
    vm = site.world.vms[vmid]
    await (admin.wait_for_boot(vm) if plan.agent else admin.wait_for_cloud_init(vm))
    return vm
