"""Ends a rollback: checks that each node runs pods, and reports the result."""

from collections.abc import Iterator, Sequence

from homelab.context import Context
from homelab.errors import Problem, or_none, run_hint
from homelab.k3s_manager import K3sManager
from homelab.k3s_manager.backup.rollback import ClusterRollback
from homelab.k3s_manager.backup.rollback_point import RollbackPoint
from homelab.k3s_manager.cluster.server import parse_version
from homelab.k3s_manager.service.session import NodeSession
from homelab.k3s_manager.workloads.probe_pod import ProbeFailed
from homelab.k3s_manager.workloads.probes import Prober
from homelab.model import Outcome, Status
from homelab.report import Conclusion
from homelab.state.records.restore_progress import record_restore_end
from homelab.state.records.upgrade_progress import record_upgrade_end


def conclude(context: Context, rollback: ClusterRollback, data: str) -> int:
    """End the rollback, report the result, and return the exit code. `data` says whose data the cluster now has."""
    report = context.report
    point = rollback.point
    machines = sorted(rollback.machines, key=lambda machine: machine.name)
    record_upgrade_end(context.journal)
    record_restore_end(context.journal)

    report.add(_probe_nodes(context, machines))
    for warning in _list_warnings(context, point, machines, rollback.machines[0]):
        report.warn(warning)

    working = [machine for machine in machines if not context.result.has_failed(machine.name)]
    rows = [Outcome(machine.name, Status.OK, _describe_result(machine, point)) for machine in working]
    detail = f"the cluster runs k3s {point.release} with {data}"
    return report.finish(Conclusion("Rollback complete", detail, tuple(rows), tuple(_describe_old_databases(rollback))))


def _probe_nodes(context: Context, machines: Sequence[NodeSession]) -> list[Outcome]:
    """Run a probe pod on each node, and return the failures."""
    shells = {machine.uuid: machine.shell for machine in machines}
    prober = Prober(context, K3sManager(context).servers, lambda node: shells[node.system_uuid])

    failures = []
    for machine in machines:
        try:
            with context.report.at_work(machine.name):
                prober.probe_if_due(machine.name, machine.uuid)
        except ProbeFailed as error:
            failures.append(Outcome.failed(machine.name, error.problem))
    return failures


def _describe_result(machine: NodeSession, point: RollbackPoint) -> str:
    return f"Ready: {'server' if machine.is_server else 'agent'}, k3s {point.release_of(machine.name)}"


def _describe_old_databases(rollback: ClusterRollback) -> Iterator[str]:
    """Yield one sentence for each directory in which servers keep the database that was replaced."""
    for directory in dict.fromkeys(filter(None, rollback.old_databases.values())):
        names = [name for name, path in rollback.old_databases.items() if path == directory]
        yield f"The replaced database is kept on {', '.join(names)} in {directory}"


def _list_warnings(
    context: Context, point: RollbackPoint, machines: Sequence[NodeSession], first: NodeSession
) -> Iterator[Problem]:
    """Yield what does not match the restored release: nodes that were left out, and K3S_VERSION."""
    names = {machine.name for machine in machines}
    for node in or_none(first.k3s.nodes) or ():
        if node.name not in names:
            text = f"Install k3s {point.release} on it or, if it is gone, run:"
            yield Problem(f"{node.name} was not rolled back.", cure=run_hint(text, f"kubectl delete node {node.name}"))

    configured = context.config.k3s.version
    if configured and parse_version(configured) > parse_version(point.release):
        yield Problem(
            f"K3S_VERSION={configured} is newer than the cluster now. It does not upgrade any node, but new VMs cannot "
            f"join until you remove it or set it to {point.release}."
        )
