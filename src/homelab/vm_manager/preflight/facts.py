"""One look at a node as the place for a new VM: the facts that several checks share, and what the checks find."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import TypeVar, cast

from homelab.context import Context
from homelab.context.privileges import PrivilegeCheck
from homelab.errors import FORBIDDEN, HomelabError, Interrupted, NodeFailed, Problem, Refused
from homelab.image_manager import ImageManager
from homelab.model import Finding, HostStatus, NodePlan, Severity, Size, StorageState, VmFacts
from homelab.planning import vm_spec
from homelab.vm_manager.preflight import host

Fact = TypeVar("Fact")


class Survey:
    """Each fact is read once, when it is first asked for.

    One that cannot be had raises the same error for every check that needs it, which is told once. So no check has to
    know which others have failed.
    """

    def __init__(self, context: Context, images: ImageManager, node: NodePlan) -> None:
        self.context = context
        self.pve = context.pve
        self.config = context.config
        self.images = images
        self.node = node
        self.name = node.name
        self.wanted = node.config
        self.findings: list[Finding] = []
        self.rights = PrivilegeCheck()
        """What the API token lacks, once that is checked."""
        self.has_image = False
        """Is the image verified, and has the node a storage for it? False until that is checked."""
        self._facts: dict[str, object] = {}

    # --- facts -----------------------------------------------------------------------------------------------

    @property
    def storages(self) -> tuple[StorageState, ...]:
        with self.reading("its storages"):
            return self._once("storages", lambda: self.pve.storages(self.name))

    @property
    def host(self) -> HostStatus:
        with self.reading("its status"):
            return self._once("host", lambda: self.pve.host(self.name))

    @property
    def cores(self) -> int:
        return vm_spec.cores(self.wanted, self.host)

    @property
    def memory_mib(self) -> int:
        return self._once("memory", lambda: host.memory_mib(self.pve, self.config.policy, self.node, self.host))

    @property
    def size(self) -> Size:
        return Size(self.cores, self.memory_mib, self.wanted.disk_bytes)

    @property
    def rebuilt_vm(self) -> VmFacts | None:
        """The VM that stays, with all its settings, when the node gets a new system; None once that has begun."""
        facts = self.node.facts
        return None if facts.is_half_made or facts.past.rebuild else facts.vm

    def hides_storage(self, name: str) -> bool:
        """May Proxmox have omitted this storage from its list, since the token lacks privileges on it?"""
        return all(one.name != name for one in self.storages) and f"/storage/{name}" in self.rights.hidden

    def _once(self, name: str, read: Callable[[], Fact]) -> Fact:
        if name not in self._facts:
            try:
                self._facts[name] = read()
            except HomelabError as error:
                self._facts[name] = error
        if isinstance(found := self._facts[name], HomelabError):
            raise found
        return cast(Fact, found)

    @contextmanager
    def reading(self, what: str) -> Iterator[None]:
        """Have errors of the block name what cannot be read."""
        try:
            yield
        except (Interrupted, NodeFailed):
            raise
        except HomelabError as error:
            raise error.reworded(f"{self.name}: {what} cannot be read", str(error), error.cure) from error

    # --- findings --------------------------------------------------------------------------------------------

    @property
    def obstacles(self) -> tuple[Problem, ...]:
        """What prevents the VM, or may do so."""
        return tuple(finding.problem for finding in self.findings if finding.severity is not Severity.WARNING)

    def add(self, problem: Problem | None, severity: Severity = Severity.ERROR) -> None:
        if problem and (finding := Finding(self.name, problem, severity)) not in self.findings:
            self.findings.append(finding)

    def ask(self, check: Callable[[], object], unread: Severity = Severity.UNKNOWN) -> bool:
        """Add what a check finds, unless it follows from what is told already; returns whether it has passed.

        A check raises NodeFailed for what prevents the VM, and returns a Problem to warn. Any other error means that it
        cannot tell, which has the severity `unread`.
        """
        try:
            if isinstance(warning := check(), Problem):
                self.add(warning, Severity.WARNING)
            return True
        except Interrupted:
            raise
        except NodeFailed as error:
            if not (isinstance(error.__cause__, HomelabError) and self.has_told(error.__cause__)):
                self.add(error.problem)
        except HomelabError as error:
            if not (self.rights.problem and is_forbidden(error)):
                self.add(error.problem, unread)
        return False

    def has_told(self, error: HomelabError) -> bool:
        """Does a problem that prevents the VM give this error as its reason already?"""
        return any(str(error) in problem.why for problem in self.obstacles)


def is_forbidden(error: HomelabError) -> bool:
    return isinstance(error, Refused) and error.status == FORBIDDEN
