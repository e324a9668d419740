"""Checks that the Kubernetes API and ingress answer at the virtual IP. Read-only.

The requests come from the VMs, because this computer may have no route to the address. Another VM asks the API, which
shows that the address leads to its holder. The holder itself asks ingress, which a firewall may close to the others.
"""

from collections.abc import Iterator, Sequence

from homelab.clients.kubernetes import build_api_url
from homelab.errors import Failed, Problem, join_hints, run_hint
from homelab.guest.network import connectivity
from homelab.health_checker.findings import vip_holders
from homelab.health_checker.findings.survey import Survey
from homelab.health_checker.findings.virtual_ip import FAILOVER_S, HOLDERS, read_holders
from homelab.k3s_manager.cluster import ca
from homelab.k3s_manager.cluster.parsers import KubeObject, parse_errors_for
from homelab.k3s_manager.workloads.pod_health import SYSTEM_PODS, is_in_service
from homelab.k3s_manager.workloads.system_pods import SERVICELB_PODS, TRAEFIK_PODS, list_spreads
from homelab.model import NodeFacts, Severity
from homelab.model.health import HealthFinding, HealthKind
from homelab.planning.servers.virtual_ip import Member
from homelab.runtime.clock import pause

DEAD_NODE_S = 60
"""Kubernetes sends requests to the pods of a dead node for almost this long, which a scheduled run waits out."""
EVERYONE = "0.0.0.0/0"


def find_unanswered(survey: Survey) -> list[HealthFinding]:
    """Return a finding if something does not answer for longer than a failover takes. Raises Failed if unknown."""
    context = survey.context
    address = context.config.k3s.virtual_ip or ""
    servers = vip_holders.list_possible_holders(survey.plan, address)
    finding = _try_address(survey, servers, address) if servers else None
    if finding and finding.severity is Severity.ERROR:
        delay_s = DEAD_NODE_S if context.config.request.is_unattended else FAILOVER_S
        pause(context.clock, delay_s, "trying the virtual IP again")
        survey.reads.forget(HOLDERS)
        survey.reads.forget(SYSTEM_PODS)
        finding = _try_address(survey, servers, address)
    return [finding] if finding else []


def _try_address(survey: Survey, servers: Sequence[Member], address: str) -> HealthFinding | None:
    """Try the API and then ingress once, and return the first finding. Raises Failed unless there is one holder."""
    names = read_holders(survey, servers, address).names
    holder = next((server.facts for server in servers if names == (server.name,)), None)
    if holder is None or not survey.may_run_commands_in(holder):
        raise Failed("the virtual IP has no single holder that can be asked")
    return _try_api(survey, holder, address) or _try_ingress(survey, holder, address)


def _try_api(survey: Survey, holder: NodeFacts, address: str) -> HealthFinding | None:
    """Return a finding if the holder, or another VM as a witness, does not reach this cluster's API at the address.

    The CAs that the two get are compared, because another k3s cluster would answer too.
    """

    def read_ca(node: NodeFacts) -> frozenset[str]:
        return ca.fingerprints(connectivity.fetch(survey.reach(node), f"{build_api_url(address)}/cacerts"))

    name = holder.config.vm_name
    own_ca = read_ca(holder)
    if not own_ca:
        what = f"the Kubernetes API does not answer at the virtual IP {address}"
        cure = f"Check the firewall in {name}, and that k3s has no --bind-address."
        return _to_finding(address, Problem(what, f"not even its holder {name} gets an answer", cure))

    witness = _choose_witness(survey, holder)
    if witness is None or read_ca(witness) & own_ca:
        return None

    mac = connectivity.read_neighbour(survey.reach(witness), address).mac
    if mac and not any(mac.upper() in vm.config.macs.values() for vm in survey.vms):
        what = f"another device has taken the virtual IP {address}"
        why = f"requests go to the MAC address {mac} instead of {name}"
        cure = f"Give that device another address, and keep {address} out of your router's DHCP range."
    else:
        what = f"the virtual IP {address} cannot be reached"
        why = f"{name} holds it, but {witness.config.vm_name} gets no answer from the Kubernetes API there"
        cure = f"Check that no other device has {address}, and that the firewall and IP filter of {name} allow it."
    return _to_finding(address, Problem(what, why, cure))


def _choose_witness(survey: Survey, holder: NodeFacts) -> NodeFacts | None:
    """Return another Ready VM. A server is preferred, because it is in the subnet of the address."""
    cluster = survey.plan.k3s
    servers = {node.name for node in cluster.nodes if node.is_server}
    others = [node for node in survey.running if node.label != holder.label and cluster.has_ready(node.found)]
    return min(filter(survey.may_run_commands_in, others), key=lambda node: node.k3s_name not in servers, default=None)


def _try_ingress(survey: Survey, holder: NodeFacts, address: str) -> HealthFinding | None:
    """Return a finding if the holder cannot connect to k3s' own Traefik at the address.

    Nothing is tried if Traefik or ServiceLB has no ready pod, because that is either intended or another finding.
    """
    nodes = survey.plan.k3s.nodes
    pods = survey.list_objects(SYSTEM_PODS)
    # Each Ready node is given as its own host, so that the spreads name the nodes on which the pods run.
    spreads = list_spreads(pods, {node.name: node.name for node in nodes if node.is_ready})
    ready_on = {spread.group: set(spread.hosts_by_pod.values()) for spread in spreads}

    with parse_errors_for("a pod"):
        ports = sorted(set(_list_public_ports(SERVICELB_PODS.select(pods))))
    if not (ports and ready_on.get(TRAEFIK_PODS) and ready_on.get(SERVICELB_PODS)):
        return None

    if any(connectivity.is_port_open(survey.reach(holder), address, port) for port in ports):
        return None

    now = survey.context.clock.now()
    serving = {holder.k3s_name, *ready_on[TRAEFIK_PODS]}
    if not all(is_in_service(node, now) for node in nodes if node.name in serving):
        raise Failed("a node that ingress depends on is cordoned, or has only just returned")

    what = f"no app answers at the virtual IP {address}"
    name = holder.config.vm_name
    show_pods = run_hint("To see the pods of Traefik and ServiceLB, run:", "kubectl -n kube-system get pods -o wide")
    if holder.k3s_name in ready_on[SERVICELB_PODS]:
        why = f"its holder {name} accepts no connection on port {' or '.join(map(str, ports))}"
        return _to_finding(address, Problem(what, why, show_pods))

    why = f"ServiceLB, which opens the apps' ports, does not run on its holder {name}"
    cure = "Remove the taints from a server, or give them the key CriticalAddonsOnly, which ServiceLB tolerates."
    # This is only a warning, because the owner may use the address for the API alone.
    return _to_finding(address, Problem(what, why, join_hints(cure, show_pods)), Severity.WARNING)


def _list_public_ports(pods: Sequence[KubeObject]) -> Iterator[int]:
    """Yield the TCP ports that these pods of ServiceLB open, unless loadBalancerSourceRanges restricts them."""
    for container in (container for pod in pods for container in pod["spec"]["containers"]):
        variables = {variable["name"]: variable.get("value", "") for variable in container.get("env", [])}
        if EVERYONE in variables.get("SRC_RANGES", EVERYONE).split(","):
            yield from (int(port["hostPort"]) for port in container.get("ports", []) if port["protocol"] == "TCP")


def _to_finding(address: str, problem: Problem, severity: Severity = Severity.ERROR) -> HealthFinding:
    return HealthFinding(HealthKind.VIRTUAL_IP_UNANSWERED, address, severity, problem)
