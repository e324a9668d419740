"""Restarts k3s on a node of a running cluster, and waits until the node is Ready and stays Ready."""

from collections.abc import Callable
from contextlib import suppress
from typing import NamedTuple

from homelab.clients.ssh.files import SudoRunner
from homelab.clients.ssh.shell import Shell
from homelab.errors import HomelabError, NodeFailed, run_hint
from homelab.k3s_manager.cluster.disruption import is_node_healthy
from homelab.k3s_manager.cluster.server import K3sServer
from homelab.k3s_manager.cluster.server_pool import SERVER_FAILURES, ServerPool
from homelab.k3s_manager.service import install, known_errors
from homelab.k3s_manager.service.readiness import PACE
from homelab.model import K3sNode
from homelab.runtime.clock import Clock, Wait, wait_for

START_TIMEOUT_S = 900
"""A new release unpacks itself on its first start, which takes minutes on a slow disk."""
STEADY_S = 60
"""How long a node must stay Ready. Kubernetes notices within that time if its kubelet has stopped."""
MAX_FAILED_STARTS = 3
"""After this many restarts by systemd, k3s has failed. One restart is normal if a server loses leadership."""
RECENT_LOG_S = 600

OutdatedCheck = Callable[[K3sNode], str]
"""Returns how a Node still shows its state from before the restart, or an empty string."""


class Service(NamedTuple):
    """The k3s service of a node, with a shell on its machine."""

    name: str
    shell: Shell
    unit: str

    @property
    def log_command(self) -> str:
        return f"{self.shell.login} 'journalctl -u {self.unit} -n 100'"

    def is_changing(self) -> bool:
        """Check whether the service is stopping or starting. Raises HomelabError."""
        return install.read_unit_states(self.shell, self.name).get(self.unit) in ("deactivating", "activating")

    def read_invocation(self) -> str:
        """Return an ID that changes with each start of the service. Raises HomelabError."""
        argv = ["systemctl", "show", "-p", "InvocationID", "--value", self.unit]
        return K3sServer(self.shell, self.shell.machine.host).run(argv).stdout.strip()


class Restarter(NamedTuple):
    """Restarts and watches k3s services. Pass a clock that Ctrl-C does not interrupt."""

    servers: ServerPool
    clock: Clock

    def restart(self, service: Service, why_outdated: OutdatedCheck = lambda _: "") -> None:
        """Restart k3s and wait until the node is Ready, is up to date and stays so. Raises HomelabError."""
        with suppress(HomelabError):  # fails if no other server responds
            self.servers.keep_away_from(service.name)
        since = install.read_vm_time(service.shell)
        root = SudoRunner(service.shell)
        # Reset the restart counter, which still counts the old process. This fails harmlessly if there is none.
        root.run(["systemctl", "reset-failed", service.unit])
        argv = ["systemctl", "restart", "--no-block", service.unit]
        result = root.run(argv, timeout_s=START_TIMEOUT_S)
        if result.exit_code:
            why = f"{' '.join(argv)}: {result.stderr.strip()[-300:] or f'exit code {result.exit_code}'}"
            raise NodeFailed(f"cannot restart k3s on {service.name}", why, _log_cure(service))
        self.watch(service, why_outdated, since)

    def watch(self, service: Service, why_outdated: OutdatedCheck = lambda _: "", since: str = "") -> None:
        """Wait for a k3s that was started at `since`, or by an earlier run. Raises HomelabError."""
        since = since or f"@{int(self.clock.now() - RECENT_LOG_S)}"

        def why_not_ready() -> str:
            try:
                _check_crash_loop(service, since)
                node = self.servers.node(service.name)
            except SERVER_FAILURES as error:
                return str(error)
            if node is None:
                return "the node is not registered"
            if outdated := why_outdated(node):
                return outdated
            if not is_node_healthy(node):
                return "the node is not Ready, or is not a voting etcd member"
            return _api_failure(service) if node.is_server else ""

        wait = Wait(f"{service.name} did not become Ready", START_TIMEOUT_S, self.clock, _log_cure(service), PACE)
        with self.servers.expecting_outages():
            wait_for(why_not_ready, lambda text: not text, wait)
        self.clock.sleep(STEADY_S)
        wait_for(why_not_ready, lambda text: not text, wait)


def _check_crash_loop(service: Service, since: str) -> None:
    """Raise NodeFailed, with the reason from the log, if k3s is in a crash loop."""
    restarts = service.shell.run(["systemctl", "show", "-p", "NRestarts", "--value", service.unit]).stdout.strip()
    if not restarts.isdecimal() or int(restarts) < MAX_FAILED_STARTS:
        return
    journal = install.read_service_log(service.shell, service.unit, since)
    problem = known_errors.diagnose(service.name, journal)
    why = problem.why if problem and problem.why else known_errors.last_line_before_exit(journal)
    raise NodeFailed(f"k3s keeps crashing on {service.name}", why, problem.cure if problem else _log_cure(service))


def _api_failure(service: Service) -> str:
    """Return why the API server on a server is not ready, or "" if it is."""
    try:
        K3sServer(service.shell, service.shell.machine.host).kubectl("get", "--raw", "/readyz")
    except SERVER_FAILURES as error:
        return f"its API server is not ready: {error.why}"
    return ""


def _log_cure(service: Service) -> str:
    return run_hint("To read the k3s log, run:", service.log_command)
