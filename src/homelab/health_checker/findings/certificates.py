"""Warns before the certificates of k3s expire. They last a year, and k3s renews them only when it starts."""

from collections.abc import Callable, Sequence

from cryptography import x509

from homelab.clients.ssh import checked
from homelab.clients.ssh.files import SudoRunner
from homelab.clients.ssh.shell import Shell
from homelab.context import Context
from homelab.errors import Failed, Misunderstood, Problem, run_hint
from homelab.k3s_manager.cluster import k3s_config
from homelab.k3s_manager.cluster.node_login import log_in_to_node
from homelab.k3s_manager.cluster.server import last_line
from homelab.model import DAY_S, K3sNode, NodeFacts, Severity, VmFacts
from homelab.model.health import HealthFinding, HealthKind
from homelab.model.settings import NodeConfig
from homelab.runtime.thread_pool import ThreadPool
from homelab.state.vm_notes import format_time

WARN_BEFORE_S = 60 * DAY_S
"""k3s renews a certificate at startup if it expires within 90 days (120 in newer releases), so a restart helps."""
ERROR_BEFORE_S = 14 * DAY_S
YOUNG_S = 300 * DAY_S
"""No certificate of a younger cluster expires within WARN_BEFORE_S, so its nodes are not contacted."""
AGENT_FILES = ("agent/client-kubelet.crt",)
SERVER_FILES = ("server/tls/client-admin.crt", *AGENT_FILES)
"""k3s renews its server certificates together, and issues those of the kubelet again at every start."""


def find_expiring(
    context: Context,
    nodes: Sequence[K3sNode],
    vms: Sequence[NodeFacts],
    connect: Callable[[NodeConfig, VmFacts], Shell],
) -> list[HealthFinding]:
    """Check the Ready servers, and the Ready agents among `vms`. Return a finding for each that needs attention."""
    now = context.clock.now()
    if all(node.created_at and now - node.created_at < YOUNG_S for node in nodes):
        return []

    vms_by_uuid = {facts.vm.config.uuid: facts for facts in vms if facts.vm}
    nodes_to_check = [node for node in nodes if node.is_ready and (node.is_server or node.system_uuid in vms_by_uuid)]

    def check(node: K3sNode) -> HealthFinding | None:
        facts = vms_by_uuid.get(node.system_uuid)
        if facts and not facts.found.is_running:  # its Node is still Ready for a while
            return None
        try:
            shell = log_in_to_node(context, connect, node, facts)
            finding = judge_expiry(node, read_expiry(shell, node), now, shell.ssh_command)
        except Failed as error:
            problem = Problem(f"Cannot check when the k3s certificates on {node.name} expire", f"{error}.", "")
            finding = HealthFinding(HealthKind.CERTIFICATES, node.name, Severity.UNKNOWN, problem)
        return finding._replace(label=facts.label) if finding and facts else finding

    with ThreadPool() as pool:
        return list(filter(None, pool.map(check, nodes_to_check)))


def read_expiry(shell: Shell, node: K3sNode) -> float:
    """Return when the first of the node's certificates expires, in Unix seconds. Raises Failed."""
    data_dir = k3s_config.data_dir_of(node.settings or {})
    paths = [f"{data_dir}/{path}" for path in (SERVER_FILES if node.is_server else AGENT_FILES)]
    what = "the certificate files cannot be read"
    result = checked.query(
        SudoRunner(shell), ["cat", *paths], lambda failure: Misunderstood(what, last_line(failure.result.stderr))
    )
    try:
        certificates = x509.load_pem_x509_certificates(result.stdout.encode())
    except ValueError as error:
        raise Misunderstood("the certificate files are not valid PEM") from error
    return min(certificate.not_valid_after_utc.timestamp() for certificate in certificates)


def judge_expiry(node: K3sNode, expires_at: float, now: float, ssh_command: str) -> HealthFinding | None:
    """Return a finding if the certificates expire soon. Its level is above that of unreadable certificates."""
    if expires_at - now > WARN_BEFORE_S:
        return None
    verb = "expired" if expires_at < now else "expire"
    cure = run_hint(
        "To renew them, restart k3s on one node at a time. Pods keep running.",
        f"{ssh_command} 'sudo systemctl restart {k3s_config.unit_name(is_server=node.is_server)}'",
    )
    problem = Problem(f"The k3s certificates on {node.name} {verb} on {format_time(expires_at)[:10]}.", "", cure)
    severity = Severity.WARNING if expires_at - now > ERROR_BEFORE_S else Severity.ERROR
    return HealthFinding(HealthKind.CERTIFICATES, node.name, severity, problem, level=1)
