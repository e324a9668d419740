"""Tracks whether a k3s server may be starting, and so whether a cluster that does not respond is worth a long wait."""

import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager

from homelab.model import TAG_SERVER, Action, K3sFacts, NodePlan
from homelab.planning.specification.data_disk import uses_data_disk


class ServerStarts:
    """What the threads of one run have started, or may yet start. Thread-safe."""

    def __init__(self, list_plans: Callable[[], Sequence[NodePlan]]) -> None:
        """`list_plans` returns the plans of the VMs that are still expected to be running at the end of the pass."""
        self._list_plans = list_plans
        self._lock = threading.Lock()
        self._vms_done: list[threading.Event] = []
        self._checked_labels: set[str] = set()
        self._has_started_k3s = False

    @contextmanager
    def bringing_up_vm(self) -> Iterator[None]:
        """Make `wait_for_vms` wait while the block starts or rebuilds a server's VM, whether or not that succeeds."""
        done = threading.Event()
        with self._lock:
            self._vms_done.append(done)
        try:
            yield
        finally:
            done.set()

    def wait_for_vms(self, on_wait: Callable[[], None]) -> bool:
        """Wait without a timeout for the servers' VMs that are being brought up. Return whether there were any."""
        with self._lock:
            pending = [done for done in self._vms_done if not done.is_set()]
        for done in pending:
            on_wait()
            done.wait()
        return bool(pending)

    @contextmanager
    def checking_k3s(self, label: str) -> Iterator[None]:
        """Run the block that starts the VM's k3s if it is off. Afterwards, no such start is expected from this VM."""
        try:
            yield
        finally:
            with self._lock:
                self._checked_labels.add(label)

    def note_k3s_started(self) -> None:
        """Note that this run has started a k3s that had not started at boot."""
        with self._lock:
            self._has_started_k3s = True

    def may_be_starting(self, *, had_responded: bool) -> bool:
        """Return whether this run may have started a server, or may be about to.

        Unless the cluster `had_responded` before the pass, any VM with a data disk may be a server whose k3s is off.
        """
        plans = self._list_plans()
        with self._lock:
            if self._has_started_k3s:
                return True
            unchecked = [plan for plan in plans if plan.label not in self._checked_labels]
        if any(map(_starts_existing_vm, plans)):
            return True
        return not had_responded and any(map(_has_data_disk, unchecked))

    def is_one_booting(self, cluster: K3sFacts, boot_s: float) -> bool:
        """Return whether a server's VM was started less than `boot_s` before this run, as by its owner or its host."""
        vms = (plan.facts.vm for plan in self._list_plans())
        booting = (vm for vm in vms if vm and vm.is_running and vm.status.uptime_s < boot_s)
        return any(cluster.knows_as_server(vm) or TAG_SERVER in vm.config.tags for vm in booting)


def _starts_existing_vm(plan: NodePlan) -> bool:
    return plan.is_write and plan.action is not Action.CREATE and not plan.facts.is_incomplete


def _has_data_disk(plan: NodePlan) -> bool:
    return plan.facts.vm is not None and uses_data_disk(plan.facts.vm.config)
