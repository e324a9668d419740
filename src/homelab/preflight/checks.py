"""Finds everything that prevents creating a VM on a node, before anything is written. Read-only."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import TypeVar

from homelab import lost_storage, network_validator, vm_spec
from homelab.context import Context
from homelab.errors import FORBIDDEN, ChangedIdentity, HomelabError, Interrupted, NodeFailed, Problem, Refused
from homelab.image_manager import ImageManager
from homelab.model import (
    MIB,
    Finding,
    HostStatus,
    K3sFacts,
    NodePlan,
    Plan,
    Severity,
    Size,
    StorageState,
    VmFacts,
)
from homelab.network_validator import as_path
from homelab.preflight import hosts, storages, vm_settings
from homelab.preflight.addresses import check_address, check_default_route
from homelab.preflight.hosts import check_keys, check_login
from homelab.preflight.privileges import PrivilegeCheck, check_privileges, image_storage
from homelab.proxmox.client import Proxmox
from homelab.proxmox.link import Place
from homelab.proxmox.nodes import with_node_keys
from homelab.remote.login_keys import LoginKeys, login_keys
from homelab.settings import ImageConfig, NodeConfig
from homelab.unfinished import refuse_if_half_created
from homelab.workers import Workers

# --- collecting findings ----------------------------------------------------------------------------------------------


Seen = TypeVar("Seen")


@dataclass(slots=True)
class Findings:
    """What was found out about one node: the problems, and as far as known its storages, the host and the VM's size.

    `has_place`: the image is verified, and the node has a storage for it. On the paths in `hidden` the token lacks
    privileges, so Proxmox may omit objects there. If that prevents the VM (`is_forbidden`), requests that are refused
    for the same reason are not reported again.
    """

    node: str
    findings: list[Finding] = field(default_factory=list)
    size: Size | None = None
    host: HostStatus | None = None
    storages: tuple[StorageState, ...] | None = None
    has_place: bool = False
    hidden: frozenset[str] = frozenset()
    is_forbidden: bool = False

    @property
    def obstacles(self) -> tuple[Problem, ...]:
        """What prevents the VM, or may do so."""
        found = (finding.problem for finding in self.findings if finding.severity is not Severity.WARNING)
        return tuple(dict.fromkeys(found))

    def hides_storage(self, name: str) -> bool:
        """May Proxmox have omitted this storage from its list?"""
        return f"/storage/{name}" in self.hidden and all(one.name != name for one in self.storages or ())

    def add(self, problem: Problem | None, severity: Severity = Severity.ERROR) -> None:
        if problem:
            self.findings.append(Finding(self.node, problem, severity))

    def warn(self, problem: Problem | None) -> None:
        self.add(problem, Severity.WARNING)

    def check(self, rule: Callable[[], Seen], what: str = "", otherwise: Severity = Severity.UNKNOWN) -> Seen | None:
        """The result of a check; None, with a finding, if it fails: an error for NodeFailed, else of this severity.

        `what` is the object to name if it cannot be read.
        """
        try:
            return rule()
        except Interrupted:
            raise
        except NodeFailed as error:
            if not (isinstance(error.__cause__, HomelabError) and self.has_told(error.__cause__)):
                self.add(error.problem)
        except HomelabError as error:
            if not (self.is_forbidden and isinstance(error, Refused) and error.status == FORBIDDEN):
                unread = Problem(f"{self.node}: {what} cannot be read", str(error), error.cure)
                self.add(unread if what else error.problem, otherwise)
        return None

    def has_told(self, error: HomelabError) -> bool:
        """Does a problem that prevents the VM give this error as its reason already?"""
        return any(str(error) in problem.why for problem in self.obstacles)

    def check_privileges(self, rule: Callable[[], PrivilegeCheck]) -> Problem | None:
        privileges = self.check(rule) or PrivilegeCheck()
        self.add(privileges.problem)
        self.warn(privileges.warning)
        self.hidden, self.is_forbidden = privileges.hidden, privileges.problem is not None
        return privileges.problem


# --- access to a node and its VM --------------------------------------------------------------------------------------


def refuse_changed_identity(pve: Proxmox, node: str) -> None:
    """Raise ChangedIdentity if the node's SSH host key has changed: then nothing may be written there, even by the API.

    It is no error if SSH does not answer.
    """
    try:
        pve.root(node)
    except ChangedIdentity:
        raise
    except HomelabError:
        return


def check_ssh(pve: Proxmox, findings: Findings) -> None:
    """Warn if root over SSH does not work, unless another finding says so already."""
    if not pve.uses_ssh(findings.node):
        try:
            pve.root(findings.node)
        except ChangedIdentity:
            return
        except HomelabError as error:
            if not findings.has_told(error):
                findings.warn(Problem(f"{findings.node}: {error.what} does not work", error.why, error.cure))


def check_way_to_vm(pve: Proxmox, plan: NodePlan, image: ImageConfig) -> None:
    """Raise NodeFailed if homelab could not find out the address of a new VM, and so not join it to k3s.

    With DHCP that takes SSH to its node, in the VM's own network, or a guest agent, which Ubuntu's own images lack.
    """
    node = plan.config
    is_published = "-cloudimg-" in image.url and image.sha256 is None and not image.is_unverified
    if vm_spec.static_address(node.ip_config) or not is_published:
        return
    try:
        if vlan := vm_spec.vlan(plan):
            raise NodeFailed(f"{node.name} is not in VLAN {vlan}")
        pve.jump_host(node.name, node.bridges[0])
    except ChangedIdentity:
        return
    except HomelabError as error:
        raise NodeFailed(
            f"{node.name}: a new VM could not be found on the network",
            f"it gets its address by DHCP, and only its node could lead to it: {error}",
            "; or ".join(filter(None, [error.cure, f"set {node.key('CLOUD_IP_CONFIG')} to a static address"])),
        ) from error


def check_image_access(pve: Proxmox, findings: Findings, images: ImageManager) -> None:
    """Warn if the node cannot download the image, so that it has to be uploaded.

    If the token is not allowed to ask, the image is uploaded anyway, without a warning.
    """
    try:
        pve.check_url(findings.node, images.image.url)
    except HomelabError as error:
        if not (isinstance(error, Refused) and error.status == FORBIDDEN):
            cure = f"let {findings.node} reach it (DNS, route, proxy), or leave it so: it is uploaded from this machine"
            findings.warn(Problem(f"{findings.node}: the node does not reach the image itself", str(error), cure))


def check_upload_space(pve: Proxmox, findings: Findings, images: ImageManager, host: HostStatus) -> None:
    """Warn if /var/tmp on the node, where the API stores uploads, has no room for the image."""
    size_bytes, free_bytes = images.size_bytes(), host.root_free_bytes
    if free_bytes is not None and free_bytes < size_bytes and not pve.uses_ssh(findings.node):
        findings.warn(
            Problem(
                f"{findings.node}: its root file system has no room for an upload of the image",
                f"it passes through /var/tmp: {size_bytes / MIB:.1f} MiB are needed, {free_bytes / MIB:.1f} MiB free",
                f"on {findings.node}: du -xh / | sort -h | tail shows what takes the room",
            )
        )


# --- the checks -------------------------------------------------------------------------------------------------------


def _vm_to_rebuild(node: NodePlan) -> VmFacts | None:
    """The VM that stays, with all its settings, when the node gets a new system; None once that has begun."""
    return None if node.facts.is_half_made or node.facts.past.rebuild else node.facts.vm


class Preflight:
    def __init__(self, context: Context, images: ImageManager) -> None:
        self.pve = context.pve
        self.config = context.config
        self.clock = context.clock
        self.journal = context.journal
        self.images = images
        self.report = context.report

    def check(self, plan: Plan) -> Plan:
        """The plan with the sizes of new VMs; a node on which none can be created is dropped, with all reasons."""
        with self.report.at_work(text="checking what new VMs need"), Workers(max(1, len(plan.nodes))) as pool:
            checked = list(pool.map(lambda node: self._checked(node, plan.k3s), plan.nodes))
        new_warnings = tuple(warning for _, warnings in checked for warning in warnings)
        return plan._replace(nodes=tuple(node for node, _ in checked), warnings=(*plan.warnings, *new_warnings))

    def _checked(self, node: NodePlan, k3s: K3sFacts) -> tuple[NodePlan, tuple[str, ...]]:
        if node.makes_vm:
            checked = self.check_node(node, k3s)
            if checked.obstacles:
                return node.dropped(*checked.obstacles), ()
            return node._replace(size=checked.size), tuple(str(finding.problem) for finding in checked.findings)
        if node.is_write:
            try:
                refuse_changed_identity(self.pve, node.name)
            except ChangedIdentity as changed:
                return node.dropped(changed.problem), ()
        return node, ()

    def _in_vlans(self, node: NodePlan) -> NodePlan:
        """See network_validator.with_vlans; if the bridges cannot be read, their check says so."""
        with suppress(HomelabError):
            wanted = network_validator.with_vlans(self.pve, node.config)
            return node._replace(facts=node.facts._replace(config=wanted))
        return node

    def diagnose(self, node: NodePlan, k3s: K3sFacts) -> tuple[Finding, ...]:
        """Like check_node, and also warns of problems that a run can work around."""
        seen = self.check_node(node, k3s)
        if trouble := self.pve.link(node.name).trouble:
            what = f"{node.name}: its API is not used, but SSH"
            seen.findings.insert(0, Finding(node.name, Problem(what, str(trouble), trouble.cure), Severity.WARNING))
        if (vm := node.facts.vm) and vm.is_running and (lost := lost_storage.trouble(self.pve, vm)):
            seen.add(lost._replace(what=f"{node.name}: {vm.title} would not start again: {lost.what}"))
        check_ssh(self.pve, seen)
        if seen.has_place:
            check_image_access(self.pve, seen, self.images)
        if seen.has_place and seen.host:
            check_upload_space(self.pve, seen, self.images, seen.host)
        problems = [one.problem._replace(cure=with_node_keys(node.config, one.problem.cure)) for one in seen.findings]
        return tuple(one._replace(problem=problem) for one, problem in zip(seen.findings, problems, strict=True))

    def check_node(self, node: NodePlan, k3s: K3sFacts) -> Findings:
        """Check everything that a new VM needs from the node."""
        try:
            refuse_changed_identity(self.pve, node.name)
        except ChangedIdentity as changed:
            return Findings(node.name, [Finding(node.name, changed.problem, Severity.UNKNOWN)])
        findings = self._check_resources(node)
        node, host = self._in_vlans(node), findings.host
        findings.check(lambda: refuse_if_half_created(self.pve, self.journal, node.name))
        findings.check(lambda: hosts.check_user(node.name, self.config.guest, self.config.image.url))
        if host:
            findings.warn(findings.check(lambda: hosts.check_release(node.name, host)))
            findings.warn(findings.check(lambda: hosts.check_clock(self.pve, node.name, self.clock)))
        self._check_vmid(findings, node)
        findings.check(lambda: hosts.check_name_server(self.pve, node.config, self.config.guest))
        self._check_bridges(findings, node)
        findings.check(lambda: check_address(self.pve, node, k3s, self.config.ssh.guest_port))
        if self.config.k3s.are_members_wanted:
            findings.warn(findings.check(lambda: self._check_login(node)))
            findings.check(lambda: check_default_route(node))
        self._check_own_files(findings, node)
        has_source = findings.check(self.images.check_source, otherwise=Severity.ERROR)
        findings.has_place = self._has_place(findings, node.config) and bool(has_source)
        return findings

    def require_resources(self, node: NodePlan, image_bytes: int) -> Size:
        """The size of the node's new VM. Raises NodeFailed if the node no longer has all that it takes.

        For the moment before the VM is made: bringing the image, whose virtual size is now known, may take hours. What
        cannot be read again prevents a replacement, but not a node's first VM.
        """
        found = self._check_resources(node, image_bytes)
        is_first = vm_spec.carried_over(node) is None
        is_refused = any(one.severity is Severity.ERROR for one in found.findings)
        if found.size and not (is_refused if is_first else found.obstacles):
            return found.size
        raise NodeFailed(*found.obstacles[0])

    def _check_resources(self, node: NodePlan, image_bytes: int = 0) -> Findings:
        """Check the token's privileges and the room on the node, which others may take until the VM is made."""
        node, findings = self._in_vlans(node), Findings(node.name)
        findings.check(lambda: check_keys(node.name, self.config.guest, self.config.ssh.key_path))
        there = findings.storages = findings.check(lambda: self.pve.storages(node.name), "its storages")
        lacking = findings.check_privileges(lambda: check_privileges(self.pve, self.config, node, there or ()))
        if lacking and self.pve.link(node.name).switch_to_ssh(lacking):
            return self._check_resources(node, image_bytes)  # as root, who sees and may do more
        host = findings.host = findings.check(lambda: self.pve.host(node.name), "its status")
        if there is not None:
            self._check_disk(findings, node, there, image_bytes)
        findings.size = self._size(findings, node, host) if host else None
        if (vm := _vm_to_rebuild(node)) and host and (size := findings.size):
            findings.check(lambda: vm_settings.check_balloon(node.config, vm, size))
            findings.check(lambda: vm_settings.check_vcpus(node.config, vm, size))
            findings.check(lambda: vm_settings.check_sockets(node.config, vm, size, host))
        return findings

    def _check_login(self, node: NodePlan) -> Problem | None:
        return check_login(node.name, self.config.guest, self._login_keys(node))

    def _login_keys(self, node: NodePlan) -> LoginKeys:
        address = vm_spec.static_address(node.config.ip_config)
        return login_keys(self.config.guest.user, address, self.config.ssh.key_path)

    def _check_own_files(self, findings: Findings, node: NodePlan) -> None:
        """One that cannot be read only gives a warning: it may be right, and else the old system is put back."""

        def check(vm: VmFacts, kind: str) -> None:
            keys = self._login_keys(node)
            known = keys.public if keys.is_complete else ()
            vm_settings.check_own_file(self.pve, node.config, vm, kind, self.config.guest.user, known)

        if vm := _vm_to_rebuild(node):
            for kind, volume in vm_settings.own_files(vm).items():
                what = f"the VM's own cloud-init file (cicustom: {kind}={volume})"
                findings.check(partial(check, vm, kind), what, otherwise=Severity.WARNING)

    def _commands(self, findings: Findings) -> dict[str, str]:
        """See storages.content_commands."""
        version = findings.host.version if findings.host else ""
        return storages.content_commands(findings.storages or (), self.config.nodes, version)

    def _has_place(self, findings: Findings, wanted: NodeConfig) -> bool:
        """Does a storage take the image? False also if the storages are not known."""
        there = findings.storages
        if there is None or findings.hides_storage(image_storage(self.pve, wanted, there)):
            return False

        def place() -> Place:
            storages.check_image_storage(self.pve, wanted, there, self._commands(findings))
            return self.images.check_place(wanted, there)

        return findings.check(place) is not None

    def _check_disk(
        self, findings: Findings, node: NodePlan, there: tuple[StorageState, ...], image_bytes: int
    ) -> None:
        wanted, old = node.config, node.facts.vm
        if findings.hides_storage(wanted.disk_storage):
            return
        storage = findings.check(lambda: storages.check_storage(wanted, there, self._commands(findings)))
        if storage and node.facts.past.rebuild is None:  # else its new disk may be there already
            deleted, rebuilt = (old, None) if node.facts.is_half_made else (None, old)
            rule = partial(storages.check_space, self.pve, wanted, storage, deleted, image_bytes, rebuilt=rebuilt)
            findings.warn(findings.check(rule))

    def _check_vmid(self, findings: Findings, node: NodePlan) -> None:
        vmid, there = node.config.vmid, findings.storages
        if vmid and there and node.facts.vm is None and node.facts.past.replacing is None:
            findings.warn(findings.check(lambda: storages.check_vmid(self.pve, node.config, vmid, there)))

    def _check_bridges(self, findings: Findings, node: NodePlan) -> None:
        """Skips bridges that the token may not see."""
        zone = "/sdn/zones/localnetwork"
        shown = tuple(one for one in node.config.bridges if f"{zone}/{as_path(one)}" not in findings.hidden)
        checked = node.config._replace(bridges=shown)
        problems = findings.check(lambda: network_validator.check(self.pve, checked), "its bridges")
        for problem in problems or ():
            findings.add(problem)
        if not problems and self.config.k3s.are_members_wanted:
            findings.check(lambda: check_way_to_vm(self.pve, node, self.config.image))

    def _size(self, findings: Findings, node: NodePlan, host: HostStatus) -> Size | None:
        wanted = node.config
        cores = findings.check(lambda: vm_spec.cores(wanted, host))
        memory_mib = findings.check(lambda: hosts.memory_mib(self.pve, self.config.policy, node, host))
        return Size(cores, memory_mib, wanted.disk_bytes) if cores and memory_mib else None
