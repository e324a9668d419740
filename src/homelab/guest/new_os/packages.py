"""Installs packages in VMs: the guest agent, the storage clients that pods need, rsync, cron and CLOUD_PACKAGES.

A run installs them at most once in each VM, at the first step that needs them. A missing package does not fail that
step. It is recorded in the journal, so that a later run tries again, and `PackageInstaller.finish` reports it.
"""

import shlex
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress

from homelab.clients.ssh.shell import Shell
from homelab.context import Context
from homelab.context.signs import LeftAlone
from homelab.errors import Failed, HomelabError, Interrupted, Problem, join_hints, or_none, run_hint
from homelab.guest.access.login import EnsureMounted, VmUnresponsive, has_unfinished_os
from homelab.guest.access.qemu_agent import AgentStatus, has_agent_enabled, query_agent
from homelab.guest.new_os import cloud_init
from homelab.guest.system import tools
from homelab.guest.system.apt import AGENT_PACKAGE, DOWNLOAD_CURE, AptLocked, install
from homelab.model import DAILY_S, NodePlan, Outcome, OutcomeKind, Status, VmFacts, subjects
from homelab.model.settings import NodeConfig, deduplicate_packages
from homelab.runtime.invocation import command
from homelab.runtime.thread_pool import ThreadPool
from homelab.state import vm_notes
from homelab.state.journal import Journal
from homelab.state.records import hangs, missing_packages

STORAGE_PACKAGES = ("nfs-common", "open-iscsi")
"""The clients for NFS and iSCSI volumes. Longhorn needs both."""
NEEDED_PACKAGES = (*STORAGE_PACKAGES, AGENT_PACKAGE, *tools.PACKAGES)
"""What homelab installs without being asked."""
RETRY_S = 30 * 60
"""How long scheduled runs wait before they try again to install one of NEEDED_PACKAGES."""


def needs_packages(context: Context, node: NodeConfig, vm: VmFacts, agent: AgentStatus) -> bool:
    """Check whether the OS is new or is known to lack packages.

    With --cron, the installation of a needed package is retried after RETRY_S, and any other failure after a day.
    """
    if has_unfinished_os(vm):
        return True

    journal = context.journal
    lacks_needed = bool(find_needed_missing(journal, node, vm))
    has_just_failed = missing_packages.has_failed_within(journal, vm, RETRY_S if lacks_needed else DAILY_S)
    if context.config.request.is_unattended and has_just_failed:
        return False
    return lacks_needed or agent.is_missing or lacks_packages_since_renewal(journal, vm)


def find_needed_missing(journal: Journal, node: NodeConfig, vm: VmFacts) -> Mapping[str, str]:
    """Return the reason for each missing package, if one of NEEDED_PACKAGES is among them.

    Return nothing for an adopted VM, unless homelab has installed its OS since.
    """
    reasons = missing_packages.find(journal, vm).reasons
    has_foreign_os = node.is_adopted and not (vm.is_ours and vm_notes.read(vm.config).image)
    lacks_needed = any(package in NEEDED_PACKAGES for package in reasons)
    return reasons if lacks_needed and not has_foreign_os else {}


def lacks_packages_since_renewal(journal: Journal, vm: VmFacts) -> bool:
    """Check whether a renewal could not install all of the VM's packages, and no run has done so since."""
    return missing_packages.find(journal, vm).is_since_renewal


def _may_have_just_hung(context: Context, vm: VmFacts) -> bool:
    """Check whether a scheduled run should keep quiet about a VM that did not respond to the installation.

    A VM whose guest agent used to answer has probably just hung, and lacks no package. Its node stays Ready for a
    moment, and the next run handles the hang. A VM that stays Ready is reported a day later.
    """
    journal = context.journal
    if not context.config.request.is_unattended or has_unfinished_os(vm) or lacks_packages_since_renewal(journal, vm):
        return False

    had_agent = hangs.read_history(journal, vm).has_agent
    return had_agent and not missing_packages.has_failed_within(journal, vm, 2 * DAILY_S)


class PackageInstaller:
    """Installs packages in VMs, in each at most once per run. Different VMs can be handled in parallel."""

    def __init__(self, context: Context, ensure_mounted: EnsureMounted) -> None:
        self._context = context
        self._ensure_mounted = ensure_mounted
        self._say = context.report.progress
        self._outcomes: dict[str, tuple[Outcome, ...]] = {}
        """What `finish` reports for each VM that this run has tried, by system UUID."""

    def _has_tried(self, vm: VmFacts) -> bool:
        return vm.config.uuid in self._outcomes

    @contextmanager
    def installing(self, plan: NodePlan, vm: VmFacts, shell: Shell) -> Iterator[None]:
        """Install the packages of a new OS in the background while the block runs, unless this run has tried."""
        if not has_unfinished_os(vm) or self._has_tried(vm):
            yield
            return

        with ThreadPool(1) as pool:
            installed = pool.submit(self._install, plan.config, vm, shell)
            yield
            if not installed.done():
                self._say("waiting for the package installation to finish")

        with suppress(Interrupted, AptLocked):
            installed.result()

    def finish(self, plan: NodePlan, vm: VmFacts) -> tuple[Outcome, ...]:
        """Install the packages unless this run already has. Return an outcome for any failure. Raises Interrupted."""
        if self._has_tried(vm):
            return self._outcomes[vm.config.uuid]

        try:
            shell = self._ensure_mounted(plan.config, vm)
            # The guest agent may have started since it was last queried.
            if has_unfinished_os(vm) or needs_packages(
                self._context, plan.config, vm, query_agent(self._context.pve, vm)
            ):
                with suppress(AptLocked):
                    self.install(plan, vm, shell)
        except LeftAlone:
            return ()
        except Failed as error:
            # This is asked first, because `skip` records a failure.
            is_new_hang = isinstance(error, VmUnresponsive) and _may_have_just_hung(self._context, vm)
            self.skip(plan, vm, error)
            if is_new_hang:
                return ()

        return self._outcomes.get(vm.config.uuid, ())

    def install(self, plan: NodePlan, vm: VmFacts, shell: Shell) -> None:
        """Install the packages now. `finish` reports those that are missing.

        Raises Interrupted, or AptLocked, after which no setup script may run.
        """
        self._say("installing packages")
        self._install(plan.config, vm, shell)

    def install_tools(self, plan: NodePlan, vm: VmFacts, shell: Shell) -> None:
        """Install the packages if the VM lacks rsync or cron, unless this run has tried. Raises Failed."""
        if not self._has_tried(vm) and tools.list_missing(shell):
            with suppress(AptLocked):
                self.install(plan, vm, shell)

    def skip(self, plan: NodePlan, vm: VmFacts, error: HomelabError) -> None:
        """Give up on the VM's packages for this run because the login failed. `finish` reports the error."""
        title = vm.title
        why = subjects.with_pronoun(str(error), title)
        what = f"cannot install packages in {title}"
        self._record_failure(plan.config, vm, Problem(what, why, error.cure or "Run again."), {})

    def _install(self, node: NodeConfig, vm: VmFacts, shell: Shell) -> None:
        """Install the packages and record the result. A failure is raised only if it is AptLocked."""
        agent = [AGENT_PACKAGE] if has_agent_enabled(vm) else []
        packages = deduplicate_packages([*STORAGE_PACKAGES, *agent, *node.packages])
        waiting = "waiting for another program to release the apt lock"

        try:
            or_none(lambda: cloud_init.keep_os_settings(shell))
            missing = install(shell, packages, self._context.clock, lambda _: self._say(waiting))
            missing |= tools.install_missing(shell, self._context.clock, lambda _: self._say(waiting))
        except Failed as error:
            missing = dict.fromkeys(packages, str(error))
            if isinstance(error, AptLocked):
                self._record_failure(node, vm, describe_missing(node, vm, missing), missing)
                raise

        if agent and AGENT_PACKAGE not in missing:
            or_none(lambda: hangs.record_agent(self._context.journal, vm))
        if missing:
            self._record_failure(node, vm, describe_missing(node, vm, missing), missing)
        else:
            self._record_success(node, vm)

    def _record_success(self, node: NodeConfig, vm: VmFacts) -> None:
        self._context.result.withdraw(node.label, OutcomeKind.MISSING_PACKAGES)
        self._outcomes[vm.config.uuid] = ()
        with suppress(Failed):
            missing_packages.record_success(self._context.journal, vm)

    def _record_failure(self, node: NodeConfig, vm: VmFacts, problem: Problem, missing: Mapping[str, str]) -> None:
        """Record the failure in the journal, and keep its outcome for `finish`.

        It is a warning, except in a renewal, which must stop before it takes the packages from every VM.
        """
        context = self._context
        context.result.withdraw(node.label, OutcomeKind.MISSING_PACKAGES)
        warning = Outcome(node.label, Status.SKIPPED, *problem)._replace(kind=OutcomeKind.MISSING_PACKAGES)
        is_renewal = context.config.request.for_vm(node.number).is_renewal
        with suppress(Failed):
            missing_packages.record_failure(context.journal, vm, missing, is_renewal=is_renewal)

        if is_renewal:
            self._outcomes[vm.config.uuid] = (_as_failed_renewal(node, warning),)
        elif context.config.request.is_unattended and find_needed_missing(context.journal, node, vm):
            self._outcomes[vm.config.uuid] = ()  # the health finding reports it, and only once
        else:
            self._outcomes[vm.config.uuid] = (warning,)


def _as_failed_renewal(node: NodeConfig, warning: Outcome) -> Outcome:
    cure = join_hints(
        "If a name or version is wrong, correct CLOUD_PACKAGES." if node.packages else "",
        run_hint("To retry the installation before you renew another VM, run:", command("--node", node.label)),
        run_hint("To go back to the previous OS instead, run:", command("undo", node.vm_name)),
    )
    return warning._replace(status=Status.FAILED, cure=cure)


def describe_missing(node: NodeConfig, vm: VmFacts, missing: Mapping[str, str]) -> Problem:
    """Describe the packages that could not be installed. `missing` has the reason for each."""
    if any(package in NEEDED_PACKAGES for package in missing):
        cure = run_hint(f"{DOWNLOAD_CURE} To try again now, run:", command("--node", node.label))
    else:
        install_line = f"sudo apt-get update; sudo apt-get install {' '.join(missing)}"
        cure = run_hint(
            "If a name or version is wrong, correct CLOUD_PACKAGES. To install the packages in this VM, run:",
            command("ssh", node.vm_name, shlex.quote(install_line)),
        )
    return Problem(f"{vm.title} is missing {', '.join(missing)}", "; ".join(dict.fromkeys(missing.values())), cure)
