"""Explains how a k3s server gets another address, which etcd does not simply accept. Pure."""

import shlex
from collections.abc import Sequence

from homelab.errors import Problem, join_hints, run_hint
from homelab.model import K3sFacts, VmFacts
from homelab.model.settings import NodeConfig
from homelab.planning.advice.schedule_pause import suggest_pause, suggest_resuming
from homelab.planning.specification.values import find_card_edits, find_cloud_init_edits
from homelab.planning.specification.vm_spec import configured_address, static_address
from homelab.runtime.invocation import cite_help, command

RESET_COMMANDS = (
    "sudo systemctl stop k3s",
    "sudo sed -i '/^server:/d' /etc/rancher/k3s/config.yaml",
    "sudo k3s server --cluster-reset",
    "sudo systemctl start k3s",
)


def describe_move(block: NodeConfig, vm: VmFacts, k3s: K3sFacts) -> str:
    """Return the complete procedure that gives the only server the address in `.env`."""
    address = static_address(block.ip_config) or "its new address"
    member = k3s.node(block.vm_name)
    if member and address in member.addresses:
        return run_hint("k3s already uses that address. To apply it, run:", command("restart", block.vm_name))
    edits = {**find_cloud_init_edits(block, vm.config), **find_card_edits(block, vm.config)}
    options = shlex.join(word for key, value in edits.items() for word in (f"--{key}", value))
    on_host = (f"qm shutdown {vm.vmid} --timeout 300", f"qm set {vm.vmid} {options}", f"qm start {vm.vmid}")
    steps = [suggest_pause()]
    if k3s.is_known:
        steps.append(run_hint("Back up the cluster:", command("backup")))
    steps.append(run_hint(f"Change the address on {vm.node}:", *on_host))
    login = f"Log in to the VM at {address} with SSH"
    if member and not member.is_etcd:
        steps.append(f"{login} once, to accept its host key.")
    else:
        steps.append(run_hint(f"{login}, and reset etcd to that address:", *RESET_COMMANDS))
    steps.append(run_hint(f"Set K3S_EXISTING_NODE_IP to {address} in .env, and run:", command(), command("kubeconfig")))
    steps.append(suggest_resuming())
    return join_hints(
        "To move the only k3s server with all of its data, follow these steps. The cluster is down in between.",
        *(f"{number}. {step}" for number, step in enumerate(steps, start=1)),
    )


def describe_moved_server(block: NodeConfig, vm: VmFacts, known_addresses: Sequence[str]) -> Problem | None:
    """Return the problem if a server's static address in Proxmox is not one that k3s has known it by."""
    address = configured_address(block, vm.config)
    if not address or not known_addresses or address in known_addresses:
        return None
    old = known_addresses[0]
    key = block.key("CLOUD_IP_CONFIG")
    advice = f"To return to {old}, put that address into {key} in .env, and run:"
    if static_address(block.ip_config) == old:
        advice = f"To return to the address in {key}, run:"
    cure = join_hints(
        run_hint(advice, command("restart", block.vm_name)),
        f"To keep {address}, see {cite_help('runbook', 'All k3s servers have new addresses')}.",
    )
    return Problem(
        f"the address of the server {block.vm_name} was changed in Proxmox from {old} to {address}", "", cure
    )
