"""Keeps scripts working that were written for earlier versions: deprecated methods and messages for retired calls.

homelab itself never calls the deprecated methods. They forward to modules in higher layers, which import this one, so
they import their targets when they are called.
"""

from __future__ import annotations

import inspect
import warnings
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, suppress
from functools import cached_property, wraps
from typing import TYPE_CHECKING, NoReturn, ParamSpec, TypeVar, cast

from homelab.errors import ExitCode, HomelabError, Problem

if TYPE_CHECKING:
    from homelab.clients.ssh.shell import Shell
    from homelab.context import Context
    from homelab.guest.login import GuestAccess, MountedShell
    from homelab.guest.packages import PackageInstaller
    from homelab.health_checker.risks import RiskAssessor
    from homelab.k3s_manager import K3sManager
    from homelab.k3s_manager.data_disk.access import DataDisks
    from homelab.k3s_manager.finalize import Finalizer
    from homelab.k3s_manager.membership.live_servers import LiveServers
    from homelab.k3s_manager.upgrade.workflow import Upgrader
    from homelab.model import (
        DeletionRisks,
        Guard,
        K3sFacts,
        KnownCluster,
        NodeFacts,
        NodePlan,
        Outcome,
        Plan,
        VmConfig,
        VmFacts,
    )
    from homelab.model.run_result import RunResult
    from homelab.model.settings import NodeConfig, Secret
    from homelab.runtime.clock import Clock

OPENED = "with homelab.context.opened(config, via, report, clock) as context: "
"""The start of an example call, for functions that take a context."""

Arguments = ParamSpec("Arguments")
Returned = TypeVar("Returned")


def shows_call(call: str) -> Callable[[Callable[Arguments, Returned]], Callable[Arguments, Returned]]:
    """A decorator that adds the right `call` to the TypeError for wrong arguments.

    For the classes that users' own scripts import: earlier versions took other arguments.
    """

    def with_call(function: Callable[Arguments, Returned]) -> Callable[Arguments, Returned]:
        signature = inspect.signature(function)

        @wraps(function)
        def checked(*arguments: Arguments.args, **options: Arguments.kwargs) -> Returned:
            try:
                signature.bind(*arguments, **options)
            except TypeError as error:
                raise TypeError(f"{function.__qualname__}: {error}; call it like this: {call}") from None
            return function(*arguments, **options)

        return checked

    return with_call


def connect(*_arguments: object, **_options: object) -> NoReturn:
    """Raise a TypeError that shows what replaces `homelab.assembly.connect`."""
    raise TypeError(f"homelab.assembly.connect has a replacement; call it like this: {OPENED}K3sManager(context)")


def deprecated(method: Callable[Arguments, Returned]) -> Callable[Arguments, Returned]:
    """Make a method issue a DeprecationWarning that points to its caller."""

    @wraps(method)
    def warn_and_call(*arguments: Arguments.args, **options: Arguments.kwargs) -> Returned:
        owner = type(arguments[0]).__name__
        message = f"{owner}.{method.__name__} is deprecated; homelab/compat.py shows what to call instead"
        warnings.warn(message, DeprecationWarning, stacklevel=2)
        return method(*arguments, **options)

    return warn_and_call


class DeprecatedReportAttributes:
    """What Report offered before the state of a run moved to `Report.result`. Report inherits these."""

    result: RunResult

    @property
    @deprecated
    def exit_code(self) -> ExitCode:
        return self.result.exit_code

    @property
    @deprecated
    def outcomes(self) -> tuple[Outcome, ...]:
        return self.result.outcomes

    @property
    @deprecated
    def plan(self) -> Plan | None:
        return self.result.plan


class DeprecatedHealthMethods:
    """The deprecated methods of VMHealthChecker, which inherits them."""

    _assessor: RiskAssessor

    @deprecated
    def reasons_against_deleting(self, vm: VmFacts, expected_name: str, k3s: K3sFacts) -> tuple[Guard, ...]:
        return self._assessor.reasons_against_deleting(vm, expected_name, k3s)

    @deprecated
    def reasons_against_rebuilding(self, vm: VmFacts, node: NodeConfig, k3s: K3sFacts) -> tuple[Guard, ...]:
        return self._assessor.reasons_against_rebuilding(vm, node, k3s)


class DeprecatedGuestsMethods:
    """The deprecated methods of Guests, which inherits them. Scripts reach it as `K3sManager.guests`."""

    _context: Context

    @cached_property
    def _data_disks(self) -> DataDisks:
        from homelab.k3s_manager.data_disk.access import DataDisks

        return DataDisks(self._context, cast("GuestAccess", self))

    @deprecated
    def login(self, node: NodeConfig, vm: VmFacts, least_s: float = 15) -> MountedShell:
        return self._data_disks.ensure_mounted(node, vm, least_s)

    @deprecated
    def mount_again(self, node: NodeConfig, vm: VmFacts) -> None:
        self._data_disks.mount_again(node, vm)


class DeprecatedK3sMethods:
    """The deprecated methods of K3sManager, which inherits them."""

    _context: Context

    @property
    def _k3s(self) -> K3sManager:
        return cast("K3sManager", self)

    @cached_property
    def _completion(self) -> Finalizer:
        """Return the one instance in which `note_member` records what `give_up` and `summary` read."""
        from homelab.k3s_manager.finalize import Finalizer

        return Finalizer(self._context, self._k3s)

    # --- reading the cluster ---

    @deprecated
    def admin_access(self) -> tuple[Secret, str]:
        from homelab.k3s_manager.cluster.admin_kubeconfig import fetch_admin_access

        return fetch_admin_access(self._context, self._k3s.servers)

    @deprecated
    def boot_id(self, uuid: str) -> str:
        return self._k3s.servers.boot_id(uuid)

    @deprecated
    def deletion_risks(self, vm: VmFacts, facts: K3sFacts) -> DeletionRisks:
        return self._k3s.risks.assess_deletion(vm, facts)

    @deprecated
    def risks_of_new_system(self, vm: VmFacts, facts: K3sFacts) -> DeletionRisks:
        """Report all data outside the data disk, because `move_data` does not move host paths as a rebuild does."""
        from homelab.k3s_manager.cluster.local_data import DataSurvival, read_deletion_risks
        from homelab.planning.data_disk import MOUNTED_DIRS

        return read_deletion_risks(self._k3s.servers, vm, facts, DataSurvival(MOUNTED_DIRS))

    @deprecated
    def find_survivors(self, known: KnownCluster | None, listed: KnownCluster | None) -> LiveServers:
        from homelab.k3s_manager.membership.live_servers import find_live_servers

        return find_live_servers(self._k3s.servers, known, listed)

    @deprecated
    def first_answering(self) -> tuple[str, KnownCluster]:
        if not self._context.config.k3s.is_join_wanted:
            raise HomelabError("K3S_EXISTING_NODE_IP is not set")
        return self._k3s.servers.first_answering()

    @deprecated
    def is_shared(self, vm: VmFacts, facts: K3sFacts) -> bool:
        return facts.is_shared_by(vm)

    @deprecated
    def is_silent(self, node: str) -> bool:
        with suppress(HomelabError, ValueError):
            return self._k3s.servers.is_silent(node)
        return False

    @deprecated
    def ready_workloads(self) -> Mapping[str, int]:
        from homelab.k3s_manager.cluster.disruption import read_ready_pods

        return read_ready_pods(self._k3s.servers)

    @deprecated
    def reasons_to_wait(self, name: str, before: Mapping[str, int]) -> tuple[str, ...]:
        from homelab.k3s_manager.cluster.disruption import reasons_to_wait

        return reasons_to_wait(self._k3s.servers, name, before)

    @deprecated
    def stays_member(self, node: NodeConfig, vm: VmFacts) -> bool:
        from homelab.health_checker.risks import RiskAssessor

        return RiskAssessor(self._context, self._k3s).stays_member(node, vm)

    @deprecated
    def unreachable_servers(self) -> tuple[Problem, ...]:
        return self._k3s.servers.unreachable_servers()

    # --- checks ---

    @deprecated
    def check_joinable(self) -> None:
        from homelab.k3s_manager.preflight import check_joinable

        check_joinable(self._context, self._k3s)

    @deprecated
    def check_replaceable(self, name: str) -> None:
        from homelab.k3s_manager.preflight import check_replaceable

        check_replaceable(self._context, self._k3s, name)

    @deprecated
    def check_same_member(self, name: str) -> None:
        from homelab.k3s_manager.preflight import check_can_rejoin

        check_can_rejoin(self._context, self._k3s, name)

    @deprecated
    def note_obstacles(self, plan: Plan) -> Plan:
        from homelab.k3s_manager.cluster.flag_checks import check_flags
        from homelab.k3s_manager.preflight import add_join_warnings

        return add_join_warnings(self._context, self._k3s, check_flags(self._context, plan))

    @deprecated
    def settings_problems(self, facts: K3sFacts) -> tuple[Problem, ...]:
        from homelab.k3s_manager.preflight import find_settings_problems

        return find_settings_problems(self._context, self._k3s, facts)

    # --- working inside a VM ---

    @property
    @deprecated
    def packages(self) -> PackageInstaller:
        return self._k3s.package_installer

    @deprecated
    def keep_host_key(self, config: VmConfig) -> None:
        self._k3s.guests.store_key_for_disk(config)

    @deprecated
    def log_in(self, plan: NodePlan, vm: VmFacts, *, stays_member: bool) -> None:
        from homelab.k3s_manager.data_disk.mount import start_k3s
        from homelab.planning.data_disk import is_in_use

        self._k3s.guests.forget(vm)
        shell = self._k3s.data_disks.ensure_mounted(plan.config, vm)
        if stays_member and is_in_use(vm.config):
            start_k3s(shell, plan.facts.vm_title)

    @deprecated
    def move_data(self, plan: NodePlan, vm: VmFacts, size_bytes: int) -> None:
        from homelab.k3s_manager.data_disk.migrate import DataMigrator

        data_disks = self._k3s.data_disks
        data_disks.mount_again(plan.config, vm)
        shell = data_disks.ensure_mounted(plan.config, vm)
        DataMigrator(shell, plan.facts.vm_title, self._context.clock, self._context.report.progress).move(size_bytes)
        data_disks.mount_again(plan.config, vm)

    @deprecated
    def prepare_new_join(self, plan: NodePlan, vm: VmFacts) -> None:
        from homelab.k3s_manager.data_disk.mount import reset_k3s

        reset_k3s(self._k3s.data_disks.ensure_mounted(plan.config, vm), plan.facts.vm_title)

    @deprecated
    def shell(self, plan: NodePlan, *, is_restarted: bool = False) -> MountedShell:
        if is_restarted:
            self._k3s.data_disks.mount_again(plan.config, plan.facts.found)
        return self._k3s.data_disks.ensure_mounted(plan.config, plan.facts.found)

    @deprecated
    def size_of_data(self, plan: NodePlan) -> int:
        from homelab.vm_manager.rebuild.add_data_disk import measure_data_bytes

        return measure_data_bytes(self._k3s, plan)

    @deprecated
    def wait_for_cloud_init(self, plan: NodePlan, shell: Shell) -> tuple[Outcome, ...]:
        from homelab.guest.cloud_init import wait_for_cloud_init
        from homelab.k3s_manager.service.install import read_unit_states
        from homelab.model import Outcome

        name = plan.config.vm_name
        if read_unit_states(shell, name):  # cloud-init waits for k3s, which waits for us
            return ()
        return Outcome.noted(plan.label, wait_for_cloud_init(name, shell, self._context.clock))

    # --- joining and leaving ---

    @deprecated
    def prepare(self, plan: Plan) -> None:
        self._k3s.roles.prepare(plan)

    @deprecated
    def exclude(self, node: NodePlan) -> None:
        self._k3s.roles.exclude(node)

    @deprecated
    def join(self, plan: NodePlan, vm: VmFacts, shell: MountedShell) -> tuple[Outcome, ...]:
        return self._k3s.joining.join(plan, vm, shell)

    @deprecated
    def note_member(self, plan: NodePlan, vm: VmFacts) -> tuple[Outcome, ...]:
        return self._completion.note_member(plan, vm)

    @deprecated
    def give_up(self, plan: NodePlan, vm: VmFacts, facts: K3sFacts, error: HomelabError) -> tuple[Outcome, ...]:
        return self._completion.give_up(plan, vm, facts, error)

    @deprecated
    def finish(self, plan: NodePlan, vm: VmFacts) -> tuple[Outcome, ...]:
        return self._completion.finish(plan, vm, self._k3s.last_facts)

    @deprecated
    def summary(self, before: K3sFacts) -> tuple[Outcome, ...]:
        return self._completion.summary(before)

    @deprecated
    def pausing(self, uuid: str, *, is_running: bool) -> AbstractContextManager[bool]:
        return self._k3s.changes.paused(uuid, is_running=is_running)

    @deprecated
    def preparing_removal(self, uuid: str, *, is_running: bool) -> AbstractContextManager[bool]:
        return self._k3s.changes.prepared(uuid, is_running=is_running)

    @deprecated
    def remove(self, name: str, uuid: str, *, is_off: bool = True) -> None:
        self._k3s.changes.remove(name, uuid, is_off=is_off)

    @deprecated
    def uncordon(self, uuid: str) -> None:
        with suppress(HomelabError):
            if node := self._k3s.servers.node_of(uuid):
                self._k3s.members.uncordon(node)

    @deprecated
    def upgrading(self, vms: Sequence[NodeFacts], clock: Clock) -> Upgrader:  # noqa: ARG002 - a public parameter
        from homelab.k3s_manager.upgrade.workflow import Upgrader

        k3s = self._k3s
        return Upgrader(self._context, (k3s.servers, k3s.joining, k3s.members), vms)
