"""Finds what would go wrong in a cluster whose API has a virtual IP from kube-vip. Read-only."""

import re

from homelab.context import Context
from homelab.errors import Failed, Problem, join_hints, run_hint
from homelab.k3s_manager.cluster.parsers import KubeObject
from homelab.k3s_manager.data_disk.card_names import find_card
from homelab.k3s_manager.manager import K3sManager
from homelab.model import K3sFacts, NodeFacts, NodePlan, Plan, parse_property_string
from homelab.model.settings import is_address
from homelab.runtime.invocation import command

VARIABLE = "vip_interface"
"""Without it, kube-vip takes the card of the default route, which suits the old and the new OS."""


def check_kube_vip(context: Context, k3s: K3sManager, plan: Plan) -> Plan:
    """Return the plan without the rebuilds that would break kube-vip, and warn if `.env` uses its address for SSH."""

    def check(node: NodePlan) -> NodePlan:
        problem = find_obstacle_or_warn(context, k3s, node.facts, plan.k3s)
        return node.dropped(problem) if problem else node

    if not plan.k3s.is_known:
        return plan
    if not context.config.request.is_unattended:
        plan = plan.with_warnings(list_virtual_ip_warnings(plan.k3s))
    return plan._replace(nodes=tuple(check(node) if node.makes_vm else node for node in plan.nodes))


def find_obstacle_or_warn(
    context: Context, k3s: K3sManager, node_facts: NodeFacts, k3s_facts: K3sFacts
) -> Problem | None:
    """Return the obstacle of `find_kube_vip_obstacle`. If that is unknown, only warn, because a repair matters more."""
    name = node_facts.config.vm_name
    try:
        problem = find_kube_vip_obstacle(k3s, node_facts, k3s_facts)
    except Failed as error:
        what = f"cannot check whether kube-vip would work on a new OS of {name}"
        context.report.warn(Problem(what, str(error), f"If you use kube-vip, remove {VARIABLE} from its manifest."))
        return None
    return problem._replace(what=f"{problem.what} of {name}") if problem else None


def find_kube_vip_obstacle(k3s: K3sManager, node_facts: NodeFacts, k3s_facts: K3sFacts) -> Problem | None:
    """Return a problem if kube-vip would stop working on this VM once homelab replaces its OS. Raises Failed.

    It does not name the VM, so that `doctor` shows it once for all servers.
    """
    vm = node_facts.vm
    if vm is None or (vm.is_ours and not node_facts.is_adopted) or not k3s_facts.may_be_server(vm):
        return None
    if "network" in parse_property_string(vm.config.values.get("cicustom", "")):  # that snippet names the cards
        return None

    for daemon_set in k3s.list_objects("/apis/apps/v1/daemonsets"):
        interface = _read_interface(daemon_set)
        if interface != "eth0" and find_card(interface) == "net0":
            metadata = daemon_set["metadata"]
            return Problem(
                "kube-vip cannot hold its address on a new OS",
                f"it is set to the network card {interface}, which a new OS calls eth0",
                run_hint(
                    f"To let kube-vip find the card, remove {VARIABLE} from any manifest that you keep, and run:",
                    f"kubectl -n {metadata['namespace']} set env daemonset/{metadata['name']} {VARIABLE}-",
                ),
            )
    return None


def _read_interface(daemon_set: KubeObject) -> str:
    pod_spec = daemon_set.get("spec", {}).get("template", {}).get("spec", {})
    variables = (entry for container in pod_spec.get("containers", ()) for entry in container.get("env", ()))
    return next((entry.get("value", "") for entry in variables if entry["name"] == VARIABLE), "")


def list_virtual_ip_warnings(k3s_facts: K3sFacts) -> list[Problem]:
    """Return a warning for each listed address that several servers have in their certificates, but none as its own."""
    servers = [node for node in k3s_facts.nodes if node.is_server]
    own_addresses = {address for node in servers for address in node.addresses}
    names = [re.findall(r"[\w.:-]+", str((node.settings or {}).get("tls-san", ""))) for node in servers]
    unowned = [address for address in k3s_facts.listed if is_address(address) and address not in own_addresses]
    return [
        Problem(
            f"{address} in K3S_EXISTING_NODE_IP seems to be a virtual IP",
            "its SSH host key changes when another server takes it over, and homelab then cannot log in",
            join_hints(
                f"Set K3S_EXISTING_NODE_IP={','.join(node.ip_address for node in servers)} in .env.",
                run_hint("If you have never logged in at those addresses, also run:", command("trust")),
            ),
        )
        for address in unowned
        if sum(address in of_server for of_server in names) > 1
    ]
