"""Says at which address the apps of a cluster can be reached. Pure."""

from homelab.k3s_manager.workloads.system_replicas import list_eligible_nodes
from homelab.model import K3sFacts
from homelab.model.k3s_args import Flag
from homelab.model.settings import K3sConfig, Role


def uses_servicelb(config: K3sConfig) -> bool:
    return Flag("disable", "servicelb") not in config.args_for(Role.SERVER)


def describe_app_address(config: K3sConfig, k3s_facts: K3sFacts) -> str:
    """Return advice with the address, or "" if ServiceLB, which opens the apps' ports on the nodes, runs nowhere."""
    nodes = list_eligible_nodes(k3s_facts.nodes)
    if not nodes or not uses_servicelb(config):
        return ""
    if config.virtual_ip and any(node.is_server for node in nodes):
        return f"Point the DNS names of your apps at {config.virtual_ip}, the virtual IP."
    advice = f"Point the DNS names of your apps at {nodes[0].ip_address} ({nodes[0].name})."
    if len(k3s_facts.voters) > 2 and not config.virtual_ip:
        return f"{advice} For an address that survives the loss of that VM, set K3S_VIP."
    return advice
