"""Changes a k3s drop-in file on one VM at a time: writes it, restarts k3s, waits, and rolls back on failure.

The previous text is kept next to the file, and the journal names the VM meanwhile. The next run can therefore finish or
roll back the step that a killed run was in.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import NamedTuple

from homelab.clients.ssh.files import SudoRunner, get_text, put_private_file
from homelab.clients.ssh.shell import Shell
from homelab.context import Context
from homelab.errors import HomelabError, NodeFailed, RolledBack, TimedOut, join_hints, run_hint
from homelab.k3s_manager.cluster.disruption import read_unhealthy
from homelab.k3s_manager.cluster.rolling import RollingStep, run_rolling
from homelab.k3s_manager.cluster.server import K3sServer
from homelab.k3s_manager.cluster.server_pool import SERVER_FAILURES
from homelab.k3s_manager.manager import K3sManager
from homelab.k3s_manager.service.restart import Restarter, Service
from homelab.model import K3sNode, NodeFacts, Outcome, Status, Verdict
from homelab.runtime.clock import InterruptibleClock
from homelab.state.journal import RECONFIGURED, RECONFIGURING, Journal, JournalEntry

HEALTHY_TIMEOUT_S = 180


class DropInChange(NamedTuple):
    """The new text of one drop-in file in one running VM."""

    vm: NodeFacts
    node: K3sNode
    path: str
    text: str
    """An empty text removes the file."""
    subject: str
    """What is applied, for messages, such as `K3S_SERVER_ARGS`."""
    is_applied: Callable[[K3sNode], bool]
    """Checks that a Node shows the new settings, and not those from before the restart."""


def find_interrupted_step(journal: Journal) -> JournalEntry | None:
    entry = journal.latest((RECONFIGURING, RECONFIGURED))
    return entry if entry and entry["event"] == RECONFIGURING else None


class DropInUpdater:
    """Applies changes to drop-in files. Ctrl-C stops it only between two VMs."""

    def __init__(self, context: Context, k3s: K3sManager) -> None:
        self._context = context
        self._report = context.report
        self._k3s = k3s
        clock = context.clock
        self._restarter = Restarter(k3s.servers, clock.clock if isinstance(clock, InterruptibleClock) else clock)

    def apply_all(self, changes: Sequence[DropInChange]) -> bool:
        """Apply the changes, and report an outcome for each. Stop at the first failure, and return False after one.

        Nodes that are not Ready come first, because the change may be their repair. Then servers precede agents.
        """
        ordered = sorted(changes, key=lambda change: (change.node.is_ready, not change.node.is_server))
        steps = [
            RollingStep(change.vm.label, partial(self._apply, change), partial(self._reasons_to_wait, change.node.name))
            for change in ordered
        ]
        failures_before = self._context.result.count(Status.FAILED)

        def run_steps() -> None:
            begun, error = run_rolling(self._context, steps, patience_s=HEALTHY_TIMEOUT_S, steady_s=0)
            if error:
                waiting = ordered[begun]
                cure = "Make all k3s servers healthy, then run again." if isinstance(error, TimedOut) else error.cure
                what = f"{waiting.subject} was not applied to {waiting.node.name}"
                self._report.add([Outcome(waiting.vm.label, Status.FAILED, what, str(error), cure)])

        self._context.marker.acquire()
        self._context.journal.interruption.run_to_completion(run_steps, self._report.on_interrupt)
        return self._context.result.count(Status.FAILED) == failures_before

    def finish_interrupted(self, step: JournalEntry, vms: Sequence[NodeFacts]) -> None:
        """Finish or roll back the step of a killed run, and report a failure. A stopped VM is left for a later run."""
        vm = next((vm for vm in vms if vm.vm and vm.vm.config.uuid == step["uuid"]), None)
        if vm is None and all(other.vm or other.verdict is Verdict.ABSENT for other in vms):  # it was deleted
            self._context.journal.note(RECONFIGURED, uuid=step["uuid"])
        if vm is None or not vm.found.is_running:
            return
        self._context.marker.acquire()
        with self._report.at_work(vm.label):
            try:
                service = Service(vm.config.vm_name, self._log_in(vm), step["unit"])
                self._report.progress(f"{vm.config.vm_name}: finishing the interrupted change of {step['subject']}")
                if service.read_invocation() == step["invocation"]:  # k3s has not seen the new file
                    _restore(service.shell, step["path"])
                    if service.is_changing() or service.read_invocation() != step["invocation"]:
                        self._restarter.restart(service)  # the killed run had just requested the restart
                    self._end(vm, service.shell, step["path"])
                else:
                    self._verify(vm, service, step["path"], step["subject"], partial(self._restarter.watch, service))
            except HomelabError as error:
                self._report.add([Outcome.failed(vm.label, error.problem)])

    def _reasons_to_wait(self, name: str) -> list[str]:
        """Return what is wrong with the other servers. Agents do not matter, because pods survive a restart of k3s."""
        try:
            servers = [node for node in self._k3s.servers.nodes() if node.is_server or node.is_etcd]
            return list(filter(None, [read_unhealthy(self._k3s.servers, servers, name)]))
        except SERVER_FAILURES as error:
            return [str(error)]

    def _log_in(self, vm: NodeFacts) -> Shell:
        return self._k3s.data_disks.ensure_mounted(vm.config, vm.found)

    def _apply(self, change: DropInChange) -> bool:
        vm = change.vm
        name = change.node.name
        with self._report.at_work(vm.label):
            try:
                service = Service(name, self._log_in(vm), "k3s" if change.node.is_server else "k3s-agent")
                self._report.progress(f"{name}: restarting k3s to apply {change.subject}")
                previous = get_text(service.shell, change.path) or ""
                put_private_file(SudoRunner(service.shell), _previous_path(change.path), previous.encode())
                self._context.journal.note(
                    RECONFIGURING,
                    uuid=vm.found.config.uuid,
                    path=change.path,
                    subject=change.subject,
                    unit=service.unit,
                    invocation=service.read_invocation(),
                )
                _write(service.shell, change.path, change.text)

                def why_outdated(node: K3sNode) -> str:
                    return "" if change.is_applied(node) else "the node still reports its previous options"

                restart = partial(self._restarter.restart, service, why_outdated)
                self._verify(vm, service, change.path, change.subject, restart)
            except HomelabError as error:
                self._report.add([Outcome.failed(vm.label, error.problem)])
                return False
            self._report.add([Outcome(vm.label, Status.CHANGED, f"restarted k3s on {name} to apply {change.subject}")])
        return True

    def _verify(self, vm: NodeFacts, service: Service, path: str, subject: str, start: Callable[[], None]) -> None:
        """Keep the new file if `start` succeeds. Otherwise roll back, and raise RolledBack or NodeFailed."""
        try:
            start()
        except HomelabError as error:
            why = error.why or error.what
            self._report.progress(f"{service.name}: rolling back, because k3s did not start")
            try:
                _restore(service.shell, path)
                self._restarter.restart(service)
            except HomelabError as second_error:
                what = f"k3s on {service.name} starts neither with the new {subject} nor with the previous options"
                cure = join_hints(second_error.cure, "The next run tries the rollback again.")
                raise NodeFailed(what, f"{why}; {second_error.why or second_error.what}", cure) from error
            self._end(vm, service.shell, path)
            cure = join_hints(
                f"The node was rolled back and runs with its previous options. Correct {subject}, then run again.",
                run_hint("To read the k3s log, run:", service.log_command),
            )
            raise RolledBack(f"k3s on {service.name} did not start with the new {subject}", why, cure) from error
        self._end(vm, service.shell, path)

    def _end(self, vm: NodeFacts, shell: Shell, path: str) -> None:
        SudoRunner(shell).run(["rm", "-f", _previous_path(path)])
        self._context.journal.note(RECONFIGURED, uuid=vm.found.config.uuid)


def _previous_path(path: str) -> str:
    """Return where the previous text is kept. k3s reads only files that end in .yaml or .yml."""
    return f"{path}.before"


def _restore(shell: Shell, path: str) -> None:
    if (previous := get_text(shell, _previous_path(path))) is not None:
        _write(shell, path, previous)


def _write(shell: Shell, path: str, text: str) -> None:
    if text:
        put_private_file(SudoRunner(shell), path, text.encode())
    else:
        K3sServer(shell, shell.machine.host).run(["sudo", "-n", "rm", "-f", path])
