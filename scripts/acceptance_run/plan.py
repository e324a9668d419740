"""Decides what the test creates, and checks that it can. Nothing in Proxmox is changed."""

from argparse import Namespace
from ipaddress import IPv4Address
from typing import NamedTuple

from acceptance_run import addresses, proxmox, releases, settings, store
from acceptance_run.driver import Driver
from acceptance_run.releases import Releases
from acceptance_run.settings import CORES, DISK_GIB, MEMORY_GIB, UserSettings, Vm
from homelab.context import Context
from homelab.k3s_manager.service.download import create_downloader
from homelab.model.settings import NodeConfig, Via
from homelab.vm_manager.preflight.addresses import find_address_holder, name_proxmox_node_at, read_guest_networks


class Plan(NamedTuple):
    """The throwaway cluster."""

    block: NodeConfig
    """The host, the storage and the network of both VMs."""
    server: Vm
    agent: Vm
    releases: Releases
    proxmox_version: str
    has_vm_backup: bool


def make_plan(driver: Driver, user: UserSettings, args: Namespace) -> Plan:
    """Write the cluster's settings into the workspace, and let homelab check them. Raises Failed."""
    via = Via(args.via)
    driver.workspace.prepare(user)
    server, agent = settings.name_vms()
    driver.workspace.write_settings(settings.derive(user, via, (server, agent)))
    with proxmox.connect(driver, "inspecting the host") as context:
        block = context.config.nodes[0]
        taken_vmids = user.vmids | {row.vmid for row in context.pve.cluster_vms()}
        while {server.vmid, agent.vmid} & taken_vmids:
            server, agent = settings.name_vms()
        server_ip, agent_ip = _choose_ip_configs(context, user, args)
        server = server._replace(ip_config=server_ip)
        agent = agent._replace(ip_config=agent_ip)
        source = create_downloader(context)
        chosen = releases.choose(source.version_for_new_cluster(), source.newest(), source.check)
        version = context.pve.host(block.name).version
    release = {} if chosen.is_first_stable else {"K3S_VERSION": chosen.first}
    driver.workspace.write_settings(settings.derive(user, via, (server, agent)) | release)
    driver.run("create-cluster", "--dry-run")
    return Plan(block, server, agent, chosen, version, has_vm_backup=not args.no_vm_backup)


def _choose_ip_configs(context: Context, user: UserSettings, args: Namespace) -> list[str]:
    pve = context.pve
    host = context.config.nodes[0].name
    guests = read_guest_networks(pve)

    def find_holder(address: str) -> str:
        ssh_port = context.config.ssh.guest_port
        return name_proxmox_node_at(address, pve) or find_address_holder(address, pve, host, ssh_port, guests)

    gateway = args.gateway or addresses.find_gateway(user.block, pve.bridges(host))
    given: list[IPv4Address] = args.addresses or []
    for address in given:
        addresses.check(address, gateway, user.addresses, find_holder)
    if not given:
        pve.root(host)  # without SSH, a machine would be noticed only if it had an SSH port
    chosen = given or addresses.propose(gateway, user.addresses, find_holder)
    return [addresses.format_ip_config(address, gateway) for address in chosen]


def describe(plan: Plan) -> list[str]:
    """Return the lines that the user confirms."""
    block = plan.block
    size = f"{CORES} cores, {MEMORY_GIB} GiB of memory and {DISK_GIB} GiB on {block.disk_storage}"
    backup = (
        f"It backs up the agent to a storage of {block.name} that has room. If {block.disk_storage} can hold a store "
        f"for backups and has none, it also adds a sparse one of {store.SIZE_GIB} GiB. It removes both again."
    )
    return [
        f"This test creates two VMs on {block.name}, each with {size}:",
        *(f"  {vm.name:24}  vmid={vm.vmid}  {block.bridges[0]}  {vm.ip_config}" for vm in (plan.server, plan.agent)),
        "Nothing answers at these addresses now. If your router or a load balancer may hand them out, name two others "
        "with --addresses.",
        f"It also stores its own copy of the cloud image, and installs k3s {plan.releases.first}. At the end, it "
        "deletes the VMs and the image.",
        *([backup] if plan.has_vm_backup else []),
        "While a step runs, other runs of homelab cannot change anything in this Proxmox cluster.",
    ]
