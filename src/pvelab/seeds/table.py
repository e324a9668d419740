"""The catalogue of seeds. Each builds its state with the normal API and commands, as an administrator would."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from pvelab.admin import Admin
from pvelab.catalogue import Catalogue, UnknownChoice
from pvelab.faults import vms as vm_faults
from pvelab.proxmox.rules import configs, power
from pvelab.seeds import earlier_script, template_clones
from pvelab.seeds.homelab_vms import HOURLY_JOB, HomelabVms
from pvelab.seeds.k3s_servers import K3sServers, set_up
from pvelab.spec import DAY_S, OLD_NODES, LabSpec, NodeSpec

if TYPE_CHECKING:
    from pvelab.proxmox.state import Vm
    from pvelab.site import Site

SEEDS = Catalogue("seed")
VOTERS = 3
"""The number of servers in a healthy cluster, including external ones. Further VMs are agents."""
ONE_OUTSIDE = K3sServers()
BUILT_BEFORE_S = 3 * DAY_S
RECENTLY_S = 900
DISKS = 2
"""The number of disks in each VM. With 1, as in earlier versions of homelab, the k3s data is on the OS disk."""


def spec_for(seed: str, wanted: LabSpec) -> LabSpec:
    """Return the requested spec, with different nodes if the seed needs them."""
    return replace(wanted, nodes=OLD_NODES) if seed == "old-env" else wanted


@dataclass(frozen=True, slots=True)
class Healthy(K3sServers):
    """The options of `healthy`. `without` lists the nodes without a VM, separated by +, and `disks` is per VM."""

    without: str = ""
    disks: int = DISKS
    per_node: int = 1


ON_EVERY_NODE = Healthy()


@dataclass(frozen=True, slots=True)
class Unjoined(K3sServers):
    """The options of `unjoined`. `disks` is the number of disks in the VM."""

    disks: int = DISKS


ON_THE_LAST_NODE = Unjoined()


@SEEDS.add("fresh", plan=K3sServers)
async def fresh(site: Site, plan: K3sServers = ONE_OUTSIDE) -> None:
    """No managed VM exists yet. `servers` k3s servers run outside Proxmox, or in unmanaged VMs with where=vm.

    datastore: etcd, sqlite, mysql or postgres. flags: settings for each server's config.yaml, as name=value separated
    by +. vip: adds a virtual address (127.X.3.100) in front of the servers, either named or unnamed in their
    certificates.
    """
    await set_up(site, plan)


@SEEDS.add("bare")
async def bare(_site: Site) -> None:
    """A new Proxmox installation, with no managed VM and no k3s cluster.

    There is no .env either. To write one inside the emulator, run: homelab init ${PVE_IPS%%,*}
    """


@SEEDS.add("old-env")
async def old_env(site: Site) -> None:
    """Like fresh, with the two nodes from the example file of the older script: pve and fun-bedbug."""
    await fresh(site)


@SEEDS.add("healthy", plan=Healthy)
async def healthy(site: Site, plan: Healthy = ON_EVERY_NODE) -> None:
    """Every node has a VM that is a Ready k3s node. VMs are servers until there are three voters, then agents.

    without: the nodes that have no VM, separated by +. The options for existing k3s servers are those of fresh. disks
    (also in the seeds below): 2 gives each VM a data disk; 1 creates VMs as earlier versions of homelab did.
    per_node: the number of VMs on each node. Later ones are named NAME-2 and so on, and are not in the .env.
    """
    if plan.per_node < 1:
        raise UnknownChoice(f"per_node={plan.per_node}: give 1 or more")
    left_out = plan.without.split("+") if plan.without else []
    for name in left_out:
        site.spec.node(name)
    await set_up(site, plan)
    await _build(site, [node for node in site.spec.nodes if node.name not in left_out], plan.disks, plan.per_node)


@SEEDS.add("self-founded")
async def self_founded(site: Site, servers: int = VOTERS, disks: int = DISKS) -> None:
    """Like healthy, without external servers. The VM on the first node created the cluster, with etcd."""
    if servers < 1:
        raise UnknownChoice(f"servers={servers}: give 1 or more")
    ours = HomelabVms(site, disks)
    vms = [await _running_vm(ours, node) for node in site.spec.nodes]
    await ours.found(vms[0])
    site.k3s_machines += [vm.name for vm in vms[:servers]]
    for position, vm in enumerate(vms[1:], start=1):
        await ours.join(vm, "server" if position < servers else "agent")
    await Admin(site).wait_for_pods()


@SEEDS.add("template-clones", plan=template_clones.TemplateClones)
async def cloned(site: Site, plan: template_clones.TemplateClones) -> None:
    """A k3s cluster that homelab did not build. kube-1, kube-2 and so on are full or linked clones of templates.

    They differ in disk slot, user and cloud-init snippet. One server uses SQLite. agent=0 omits the guest agent.
    With a domain, the names of the VMs and their k3s nodes end in it. layout: the tool that installed k3s, which is
    script, techno-tim (with kube-vip at 127.X.3.100), xanmanning, k3s-ansible or k3sup. installer=1: the VMs are as
    Ubuntu's installer leaves them, without cloud-init and with the card ens18. Addresses are static unless dhcp=1.
    """
    await template_clones.build(site, plan)


@SEEDS.add("earlier-script", plan=earlier_script.EarlierScript)
async def scripted(site: Site, plan: earlier_script.EarlierScript) -> None:
    """A k3s cluster whose VMs an earlier script made. They have the names from the .env, but none of homelab's marks.

    Each has one disk, DHCP, no onboot, and a cloud-init user snippet unless snippet=0. The first `vms` nodes have a
    VM, and the first `servers` of those are k3s servers. datastore: etcd, or sqlite for one server. With a prefix,
    the VMs are named PREFIX1, PREFIX2 and so on.
    """
    await earlier_script.build(site, plan)


@SEEDS.add("unjoined", plan=Unjoined)
async def unjoined(site: Site, plan: Unjoined = ON_THE_LAST_NODE) -> None:
    """Like fresh, but the VM on the last node exists and has booted. k3s is not installed in it yet."""
    await set_up(site, plan)
    await _running_vm(HomelabVms(site, plan.disks), site.spec.nodes[-1])


@SEEDS.add("stopped")
async def stopped(site: Site, by: str = "crash", disks: int = DISKS, since: str = "days") -> None:
    """Like healthy, but the agent VM is off. It crashed (by=crash), or a user ran qm stop (by=stop).

    since (also in paused): days, or minutes for a VM that ran its hourly job until then.
    """
    await healthy(site, Healthy(disks=disks))
    await _run_until(site, since, disks)
    await _turn_off(site, _agent_vm(site), by)


@SEEDS.add("stopped-server")
async def stopped_server(site: Site, by: str = "crash", disks: int = DISKS) -> None:
    """Like healthy, but the VM on the first node, a k3s server, is off."""
    await healthy(site, Healthy(disks=disks))
    await _turn_off(site, _vms(site)[0], by)


@SEEDS.add("paused")
async def paused(site: Site, disks: int = DISKS, since: str = "days") -> None:
    """Like healthy, but a user has suspended the agent VM. Its status is running and its qmpstatus is paused."""
    await healthy(site, Healthy(disks=disks))
    await _run_until(site, since, disks)
    vm = _agent_vm(site)
    await Admin(site).task("POST", f"/nodes/{vm.node}/qemu/{vm.vmid}/status/suspend")
    await Admin(site).wait(60.0)


@SEEDS.add("power-cut")
async def power_cut(site: Site, host_uptime_s: float = 1200.0, disks: int = DISKS) -> None:
    """Like healthy, after a power cut. The hosts have been up for host_uptime_s, and their VMs are still off."""
    await healthy(site, Healthy(disks=disks))
    for vm in _vms(site):
        power.switch_off(site.world, vm)
    for node in site.world.nodes.values():
        node.booted_at = site.present() - host_uptime_s
    await Admin(site).wait(120.0)


@SEEDS.add("unknown")
async def unknown(site: Site, state: str = "io-error", lock: str = "", disks: int = DISKS) -> None:
    """Like healthy, but the agent VM is in an inconclusive QEMU state, or is locked (such as lock=backup)."""
    await healthy(site, Healthy(disks=disks))
    vm = _agent_vm(site)
    if lock:
        vm.config["lock"] = lock
        configs.save(site.world, vm)
        return
    vm_faults.vm_state(site, vm.vmid, state)
    await Admin(site).wait(60.0)


@SEEDS.add("half-built")
async def half_built(site: Site, disks: int = DISKS) -> None:
    """Like healthy, but the agent VM is tagged homelab-unfinished. Its disk was not resized, and it never started."""
    nodes = site.spec.nodes
    await set_up(site, ONE_OUTSIDE)
    await _build(site, nodes[:-1], disks)
    await HomelabVms(site, disks).create(nodes[-1])


async def _build(site: Site, nodes: Sequence[NodeSpec], disks: int, per_node: int = 1) -> None:
    ours = HomelabVms(site, disks)
    shares = [replace(node, memory_ratio=node.memory_ratio / per_node) for node in nodes]
    vms = [await ours.create(node, position) for position in range(1, per_node + 1) for node in shares]
    for vm in vms:
        await ours.start(vm)
    for vm in vms:
        await ours.finish(vm)
    has_etcd = site.first_cluster().has_etcd
    wanted = VOTERS - len(site.k3s_machines) if has_etcd else 0
    for position, vm in enumerate(vms):
        await ours.join(vm, "server" if position < wanted else "agent")


async def _running_vm(ours: HomelabVms, node: NodeSpec) -> Vm:
    vm = await ours.create(node)
    await ours.start(vm)
    await ours.finish(vm)
    return vm


async def _run_until(site: Site, since: str, disks: int) -> None:
    """With since=minutes, let the cluster run until a few minutes ago, when the agent VM runs its hourly job."""
    if since not in ("days", "minutes"):
        raise UnknownChoice(f"since={since}: give days or minutes")
    if since == "minutes":
        site.clock.skip_to(RECENTLY_S)
        if disks > 1:
            await Admin(site).shell(site.guests.machine_in(_agent_vm(site)), HOURLY_JOB)


async def _turn_off(site: Site, vm: Vm, by: str) -> None:
    if by == "stop":
        await Admin(site).task("POST", f"/nodes/{vm.node}/qemu/{vm.vmid}/status/stop")
    elif by == "crash":
        power.switch_off(site.world, vm)
    else:
        raise UnknownChoice(f"by={by}: give crash or stop")
    await Admin(site).wait(120.0)


def _vms(site: Site) -> list[Vm]:
    return [site.world.vms[vmid] for vmid in sorted(site.world.vms)]


def _agent_vm(site: Site) -> Vm:
    return _vms(site)[-1]
