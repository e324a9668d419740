"""K3sManager: the interface through which the rest of homelab uses the k3s cluster."""

from __future__ import annotations

import threading
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from pathlib import Path
from typing import TYPE_CHECKING

from homelab import kubeconfigs
from homelab.clock import Clock, Pace, Wait, wait_for
from homelab.context import Context
from homelab.data_disk import FOLDERS, drive_of, is_in_use, is_restored, is_use_noted
from homelab.errors import HomelabError, Interrupted, NodeFailed, Problem, TimedOut
from homelab.k3s_manager import authority, flags, vm_notes
from homelab.k3s_manager.api_reader import ApiReader
from homelab.k3s_manager.cluster import Servers
from homelab.k3s_manager.full_disks import full_disks
from homelab.k3s_manager.guest_servers import GuestServers
from homelab.k3s_manager.members import Members, address_to_reserve, is_member
from homelab.k3s_manager.membership import MembershipReader
from homelab.k3s_manager.objects import without_role
from homelab.k3s_manager.roles import RoleAssignment, even_voters, making_third, possible_servers
from homelab.k3s_manager.server import STARTING, Answer, K3sServer
from homelab.k3s_manager.server_addresses import ServerAddresses
from homelab.kubernetes import KubernetesApi, url_at
from homelab.model import (
    TAG_AGENT,
    TAG_SERVER,
    TAG_UNFINISHED,
    Action,
    DeletionRisks,
    K3sFacts,
    K3sNode,
    KnownCluster,
    NodeFacts,
    NodePlan,
    Outcome,
    Plan,
    Status,
    VmConfig,
    VmFacts,
    without_name,
)
from homelab.plan_text import NOT_WANTED, way_to_cluster
from homelab.program import OPENED, command, shows_call
from homelab.remote.ssh import Shell
from homelab.settings import NodeConfig, Role, Secret, is_address
from homelab.state.journal import vm_of_new_cluster
from homelab.state.known import ClusterMemory, GuestKeys
from homelab.state.notes import host_paths_in, is_disk_by_uuid, old_system_in, rebuild_in, with_host_paths
from homelab.ubuntu.address import known_address
from homelab.ubuntu.agent import ask_agent, does_agent_answer
from homelab.ubuntu.login import Guests
from homelab.ubuntu.packages import PackageInstaller, needs_packages
from homelab.vm_spec import own_address, static_address

if TYPE_CHECKING:
    from homelab.k3s_manager.joining import Joining
    from homelab.k3s_manager.survivors import Survivors
    from homelab.k3s_manager.upgrading import Upgrading

STARTING_S = 60


class K3sManager:
    """The cluster behind K3S_EXISTING_NODE_IP. If that is not set, no server is contacted and no VM joins."""

    @shows_call(f"{OPENED}K3sManager(context)")
    def __init__(self, context: Context) -> None:
        self._context = context
        self._config = context.config.k3s
        self._progress = context.report.progress
        self._memory = ClusterMemory(context.folder, is_read_only=context.is_dry_run)
        self._servers = self._make_servers()
        self._api = ApiReader(self._config, self._kubeconfig, self._servers, self._progress)
        self._members = Members(self._servers, context.journal)
        self._roles = RoleAssignment(context.report.note)
        self._loaded_joining: Joining | None = None
        self._lock = threading.Lock()
        self._addresses = ServerAddresses(context.config, self._servers)
        self._members_seen: set[str] = set()
        self._removed: set[str] = set()
        self._host_paths: dict[str, set[str]] = {}
        self._last_facts = K3sFacts(is_wanted=self._config.is_join_wanted)

    @property
    def _joining(self) -> Joining:
        """Imported and created on first use, since most runs have no VM to join or remove."""
        from homelab.k3s_manager.joining import Joining

        with self._lock:
            if self._loaded_joining is None:
                self._loaded_joining = Joining(self._context, self._servers, self._members, self._roles)
            return self._loaded_joining

    @property
    def guests(self) -> Guests:
        """Logs in to VMs."""
        return self._joining.guests

    @property
    def packages(self) -> PackageInstaller:
        return self._joining.packages

    @property
    def cluster(self) -> KnownCluster | None:
        """The one that has answered in this run, else the one that earlier runs remember."""
        return self._servers.cluster or self._servers.known

    def _make_servers(self) -> Servers:
        known, memory_error, pve = None, None, self._context.pve
        try:
            known = self._memory.recall()
        except HomelabError as error:
            memory_error = error
        memberships = MembershipReader(pve, self._context.config.nodes)
        warn = self._context.report.warn
        return Servers(self._config, self._log_in, GuestServers(pve), known, memberships, warn, memory_error)

    def _log_in(self, address: str) -> Shell:
        config = self._context.config
        return self._context.shells.server(address, config.ssh.guest_port, config.guest.user)

    def _kubeconfig(self) -> kubeconfigs.Access | None:
        known = self._servers.known

        def is_known(authority_pem: str) -> bool:
            return known is not None and known.is_same_as(KnownCluster(authority.cluster_ids(authority_pem)))

        found = kubeconfigs.read_access(self._config.kubeconfigs, self._config.existing_servers, is_known)
        self._context.report.hide(*(secret for secret in ((found.key_pem, found.token) if found else ()) if secret))
        return found

    # --- reading the cluster ---------------------------------------------------------------------------------

    def observe(self) -> K3sFacts:
        """The cluster's Nodes, or the problem why they cannot be read. A server that is just starting gets a minute."""
        facts = self._read_facts()
        if _is_starting(facts):
            self._progress("waiting for k3s, which is just starting")
            wait = Wait("k3s does not start", STARTING_S, self._context.clock, pace=Pace(first_s=2, longest_s=5))
            with suppress(TimedOut):
                facts = wait_for(self._read_facts, lambda seen: not _is_starting(seen), wait)
        self._last_facts = facts
        return facts

    def _read_facts(self) -> K3sFacts:
        listed = self._config.existing_servers
        known = tuple(server.uuid for server in self._servers.known.servers) if self._servers.known else ()
        if not listed:
            return K3sFacts(is_wanted=False, known_servers=known, remembered=self._remembered())
        try:
            found = self._api.look()
            # of a Node without a role only etcd knows more, which is asked on a server
            address, answer = found if found and not without_role(found[1].nodes) else self._look_over_ssh()
        except HomelabError as error:
            problem = Problem("k3s cannot be asked", str(error), error.cure or "check K3S_EXISTING_NODE_IP")
            return K3sFacts(
                is_wanted=True, problem=problem, server_address=listed[0], listed=listed, known_servers=known
            )
        self._addresses.note(answer.nodes)
        return K3sFacts(
            is_wanted=True, nodes=answer.nodes, server_address=address, answered_by=answer.host_name, listed=listed
        )

    def _remembered(self) -> tuple[str, ...]:
        """The addresses of the servers that earlier runs saw; none while `create-cluster` is not finished."""
        known = self._servers.known
        if known is None or self._config.is_new_cluster or vm_of_new_cluster(self._context.journal):
            return ()
        return tuple(next(filter(is_address, server.addresses), server.name) for server in known.servers)

    def _look_over_ssh(self) -> tuple[str, Answer]:
        """The address that answered and the state it reported.

        If no listed server answers but a remembered one, the first listed address, so that guards keep that server.
        """
        server, answer = self._servers.look()
        if self._servers.is_unlisted(server):
            return self._config.existing_servers[0], answer._replace(host_name="")
        return server.address, answer

    def is_silent(self, node: str) -> bool:
        """Has the Node's machine stopped reporting to k3s? It may still be Ready. False if unknown."""
        with suppress(HomelabError, ValueError):
            return self._servers.is_silent(node)
        return False

    def first_answering(self) -> tuple[str, KnownCluster]:
        """Address and cluster of the first server that answers, whichever cluster it belongs to.

        Raises HomelabError if none answers, or if K3S_EXISTING_NODE_IP is not set.
        """
        if not self._config.is_join_wanted:
            raise HomelabError("K3S_EXISTING_NODE_IP is not set")
        return self._servers.first_answering()

    def find_survivors(self, known: KnownCluster | None, listed: KnownCluster | None) -> Survivors:
        """See survivors.find_survivors."""
        from homelab.k3s_manager.survivors import find_survivors

        return find_survivors(self._servers, known, listed)

    def unreachable_servers(self) -> tuple[Problem, ...]:
        """Problems of listed servers that a run can do without, because another one answers."""
        return self._servers.unreachable_servers() if self._config.is_join_wanted else ()

    def deletion_risks(self, vm: VmFacts, facts: K3sFacts) -> DeletionRisks:
        """What the cluster would lose if this VM were deleted: local data, its vote in etcd."""
        from homelab.k3s_manager.bound_data import read_deletion_risks

        return read_deletion_risks(self._servers, vm, facts)

    def risks_of_new_system(self, vm: VmFacts, facts: K3sFacts) -> DeletionRisks:
        """What the cluster would miss if this VM kept only its data disk: local data elsewhere.

        Folders that `move_host_paths` is going to bring there do not count. That takes a system that runs; one without
        a data disk is started for it.
        """
        from homelab.k3s_manager.bound_data import read_deletion_risks

        may_move = vm.is_running or not is_in_use(vm.config)
        kept = FOLDERS if may_move else (*FOLDERS, *host_paths_in(vm.config.notes))
        risks = read_deletion_risks(self._servers, vm, facts, kept, may_move=may_move)
        if not may_move:
            return risks
        self._host_paths.setdefault(vm.config.uuid, set()).update(risks.movable)
        return risks._replace(movable=())

    def folders_of_pods(self, vm: VmFacts) -> tuple[str, ...] | None:
        """The VM's folders that pods use, beside those of k3s; None if the cluster cannot tell."""
        facts = self.observe()
        is_told = facts.is_known and self.risks_of_new_system(vm, facts).data is not None
        return tuple(self._host_paths.get(vm.config.uuid, ())) if is_told else None

    def move_host_paths(self, plan: NodePlan) -> None:
        """Bring the folders that `risks_of_new_system` has left out to the data disk, and note them in the VM.

        Raises NodeFailed if that cannot be done, unless their loss is allowed.
        """
        from homelab.k3s_manager.host_paths import bring_to_data_disk
        from homelab.k3s_manager.moving import Mover

        vm, pve = plan.facts.found, self._context.pve
        folders = sorted(self._host_paths.get(vm.config.uuid, ()))
        if not (folders and is_in_use(vm.config)):  # without a data disk, the guards count them as lost
            return
        try:
            shell = self.shell(plan)
            mover = Mover(shell, vm.title, self._context.clock, self._progress)
            if moved := bring_to_data_disk(shell, mover, folders, host_paths_in(vm.config.notes)):
                config = pve.vm_config(vm.node, vm.vmid)
                pve.set_vm(
                    vm.node, vm.vmid, {"description": with_host_paths(config.notes, moved)}, digest=config.digest
                )
        except Interrupted:
            raise
        except HomelabError as error:
            why, name = f"pods have files in {', '.join(folders)}: {error}", plan.config.vm_name
            if plan.config.number not in self._context.config.request.data_loss:
                consent = f"to accept the loss: {command(f'--replace {name} --allow-data-loss {name}')}"
                raise NodeFailed(vm.title, why, f"{error.cure or 'run again'}; or, {consent}") from error
            self._context.report.warn(f"{name} loses data, as allowed: {why}")

    def admin_access(self) -> tuple[Secret, str]:
        """The administrator's kubeconfig, and the API URL to use with it from this machine.

        The URL is the first that answers: K3S_SERVER_URL, then the servers. If none does, warns and returns the first.
        """
        text = self._servers.ask(K3sServer.kubeconfig)
        self._context.report.hide(text)
        access = kubeconfigs.access_in(text.reveal(), Path("k3s.yaml"))
        self._context.report.hide(*(secret for secret in (access.key_pem, access.token) if secret))
        servers = [address for node in self._servers.nodes() if node.is_server for address in node.addresses]
        server_urls = [url_at(address) for address in (*self._config.existing_servers, *servers)]
        urls = list(dict.fromkeys([*filter(None, [self._config.server_url]), *server_urls]))
        failures = []
        for url in urls:
            try:
                KubernetesApi(access).get(url, "/version")
            except HomelabError as error:
                failures.append(error)
            else:
                return text, url
        self._context.report.warn(f"the cluster does not answer from here: {failures[0]}; {failures[0].cure}")
        return text, urls[0]

    def upgrading(self, vms: Sequence[NodeFacts], clock: Clock) -> Upgrading:
        """An upgrade of k3s on all members; `vms` are those of `.env`, and `clock` is not ended by Ctrl-C."""
        from homelab.k3s_manager.upgrading import Upgrading

        return Upgrading(self._context, (self._servers, self._joining, self._members), vms, clock)

    # --- replacing and removing VMs --------------------------------------------------------------------------

    def check_joinable(self) -> None:
        """Raise HomelabError unless a VM could join: one cluster, a valid token, and k3s can be downloaded."""
        if self._config.is_join_wanted:
            for version in self._joining.orders.versions():
                self._joining.releases.check(version)

    def note_obstacles(self, plan: Plan) -> Plan:
        """Add a warning if VMs are to be made that could not join now. They are made all the same."""

        def joins_anew(node: NodePlan) -> bool:
            vm = node.facts.vm
            return node.makes_vm and not (vm and (node.facts.moves_data or self.stays_member(node.config, vm)))

        if not plan.k3s.is_known or not any(map(joins_anew, plan.nodes)):
            return plan
        try:
            with self._context.report.at_work(text="checking that new VMs can join k3s"):
                self.check_joinable()
        except HomelabError as error:
            self._joining.orders.forget_credentials()  # it may be fixed by the time that the VMs run
            self._joining.releases.try_again()
            cure = f"; try: {error.cure}" if error.cure else ""
            return plan._replace(warnings=(*plan.warnings, f"new VMs cannot join k3s: {error}{cure}"))
        return plan

    def settings_problems(self, facts: K3sFacts) -> tuple[Problem, ...]:
        """What the settings of the k3s servers lead to: they differ, or a new server would lack some of them."""
        if not self._config.is_join_wanted:
            return ()
        differing = flags.differences({node.name: node.settings for node in facts.nodes if node.is_server})
        inherited = self._joining.orders.credentials().inherited
        obstacle = inherited.obstacle.problem if inherited.obstacle else None
        found = tuple(problem for problem in (inherited.not_yet_running, obstacle) if problem)
        if not differing:
            return found
        names = " and ".join(sorted({name for others in differing.values() for name in others}))
        first = next(node.name for node in facts.nodes if node.is_server)
        unequal = Problem(
            f"the k3s servers differ in {', '.join(differing)}",
            f"each applies its own settings to the whole cluster, and those of {names} are not those of {first}",
            f"make {flags.CONFIG_FILE} alike on them, and restart k3s there, one after the other",
        )
        return (unequal, *found)

    def check_replaceable(self, name: str) -> None:
        """Raise HomelabError unless a new VM could join in place of the one with this name, and in its role."""
        if self._config.is_join_wanted:
            self._progress(f"{name}: checking that a replacement could join")
            self.keep_away_from(name)
            self.check_joinable()
            self._joining.orders.check_inheritance(name)
            for version in self._joining.orders.versions():
                self._joining.releases.bring(version)

    def check_same_member(self, name: str) -> None:
        """Raise NodeFailed if the VM with this name could not go on as the same member on a new system.

        The cluster need not answer: the VM may be its only server.
        """
        node = None
        try:
            node = self._servers.node(name) if self._config.is_join_wanted else None
        except Interrupted:
            raise
        except HomelabError as error:
            self._progress(f"{name}: goes on without an answer of the cluster: {error}")
        if node and any(setting.startswith("vpn-auth") for setting in node.settings or ()):
            raise self._joining.orders.lacking_vpn(name)
        _check_data_folder(name, node)

    def keep_away_from(self, name: str) -> None:
        """Stop using the server with this host name, which is about to go. Raises if no other server answers."""
        if self._config.is_join_wanted:
            self._servers.keep_away_from(name)
            self._joining.orders.forget_credentials()

    def boot_id(self, uuid: str) -> str:
        """Which boot of the VM with this system UUID its Node is from; empty if it has no Node."""
        node = self._node_of(uuid)
        return node.boot_id if node else ""

    def uncordon(self, uuid: str) -> None:
        """Let the Node of a VM that was `pausing` take pods again. What fails here, the next run does."""
        with suppress(HomelabError):
            if node := self._node_of(uuid):
                self._members.uncordon(node)

    def keep_host_key(self, config: VmConfig) -> None:
        """Remember the host key of a system whose disk is about to be taken out: it may come back."""
        self.guests.keep_for_disk(config)

    def stays_member(self, node: NodeConfig, vm: VmFacts) -> bool:
        """Does the VM go on as the member that it is when it gets another system? That takes a data disk."""
        return is_in_use(vm.config) and self.keeps_its_place(node, vm)

    def keeps_its_place(self, node: NodeConfig, vm: VmFacts) -> bool:
        """Would the cluster take the VM back on another system, if that had its k3s data?

        It joins anew if `.env` gives it another role. So does a server whose address changes, which etcd would not let
        back in, or whose data is from a backup, which would undo what the others have written since.
        """
        tag = self._last_facts.role_tag(vm) or (TAG_AGENT if self._last_facts.has_member(vm) else "")
        role = {TAG_SERVER: Role.SERVER, TAG_AGENT: Role.AGENT}.get(tag, node.role)
        if node.role not in (Role.AUTO, role):
            return False
        return role is not Role.SERVER or not (self._has_old_data(vm) or self._has_moved(node, vm))

    def _has_old_data(self, vm: VmFacts) -> bool:
        """Was a server restored to a time before its last writes, while others have gone on?"""
        return is_restored(vm.config) and self.is_shared(vm, self.observe())

    def is_shared(self, vm: VmFacts, facts: K3sFacts) -> bool:
        """Are there other etcd members beside the VM, which is or was a server? True if that is unknown."""
        runs_as_agent = any(one.is_started_as_agent and one.system_uuid == vm.config.uuid for one in facts.nodes)
        tag = facts.role_tag(vm)
        if tag == TAG_AGENT or (runs_as_agent and not tag):
            return False
        others = [one for one in facts.nodes if one.is_etcd and one.system_uuid != vm.config.uuid]
        return bool(others) or (facts.problem is not None and len(facts.known_servers) > 1)

    def _has_moved(self, node: NodeConfig, vm: VmFacts) -> bool:
        """Has a server another address than its Node, or will it have one? False if that is unknown."""
        if own_address(node, vm.config) != static_address(node.ip_config):
            return True
        with suppress(HomelabError):
            member = self._node_of(vm.config.uuid)
            address = known_address(self._context.pve, vm.node, vm.vmid, vm.config, is_running=vm.is_running)
            return member is not None and address not in ("", *member.addresses)
        return False

    def log_in(self, plan: NodePlan, vm: VmFacts, *, stays_member: bool) -> None:
        """Wait until the VM lets this machine log in to its new system, and start the k3s that it has on its data disk.

        Raises HomelabError if that fails.
        """
        self.guests.forget(vm)
        shell = self.guests.login(plan.config, vm)
        if is_in_use(vm.config):
            self._check_mounts_of_pods(plan, vm, shell)
        if stays_member and is_in_use(vm.config):
            from homelab.k3s_manager.mounting import start_k3s

            start_k3s(shell, plan.facts.vm_title)

    def _check_mounts_of_pods(self, plan: NodePlan, vm: VmFacts, shell: Shell) -> None:
        """Raise NodeFailed if pods would start on empty folders in a new system, unless that is allowed."""
        from homelab.k3s_manager.belongings_restore import missing_mounts

        rebuild, name = rebuild_in(vm.config.notes), plan.config.vm_name
        if not (rebuild and rebuild.is_new) or plan.config.number in self._context.config.request.data_loss:
            return
        if missing := missing_mounts(shell, (*FOLDERS, *self._host_paths.get(vm.config.uuid, ()))):
            consent = command(f"--replace {name} --allow-data-loss {name}")
            raise NodeFailed(
                "pods would start without their files",
                "; ".join(f"{place} is not mounted: {why}" for place, why in missing.items()),
                "see that the disk or share is there, that CLOUD_PACKAGES has what mounts it (such as cifs-utils), and "
                f"that its credentials lie below /home; then run again; or, to do without it: {consent}",
            )

    def prepare_new_join(self, plan: NodePlan, vm: VmFacts) -> None:
        """For a VM that has left the cluster, and has its k3s on its data disk: have it join as if it were new."""
        from homelab.k3s_manager.mounting import leave_k3s

        leave_k3s(self.guests.login(plan.config, vm), plan.facts.vm_title)

    def size_of_data(self, plan: NodePlan) -> int:
        """In bytes, what a VM that runs would have on a data disk. Raises HomelabError, also if it cannot be there."""
        from homelab.k3s_manager.moving import check_folders, used_bytes

        if self._config.is_join_wanted:
            _check_data_folder(plan.config.vm_name, self._servers.node(plan.config.vm_name))
        shell = self.guests.login(plan.config, plan.facts.found)
        check_folders(shell, plan.facts.vm_title)
        return used_bytes(shell)

    def move_data(self, plan: NodePlan, vm: VmFacts, size_bytes: int) -> None:
        """Bring the VM's k3s data to its data disk, which is empty or was not finished. Raises HomelabError."""
        from homelab.k3s_manager.moving import Mover

        guests = self.guests
        guests.mount_again(plan.config, vm)  # it may have been restarted
        Mover(guests.login(plan.config, vm), plan.facts.vm_title, self._context.clock, self._progress).move(size_bytes)
        guests.mount_again(plan.config, vm)

    def shell(self, plan: NodePlan, *, is_restarted: bool = False) -> Shell:
        """A shell in the node's VM, which runs; `is_restarted`: since the last one. Raises HomelabError."""
        if is_restarted:
            self.guests.mount_again(plan.config, plan.facts.found)
        return self.guests.login(plan.config, plan.facts.found)

    def _node_of(self, uuid: str) -> K3sNode | None:
        """The Node of the VM with this system UUID."""
        nodes = self._servers.nodes() if self._config.is_join_wanted else ()
        return next((node for node in nodes if node.system_uuid == uuid), None)

    def preparing_removal(self, uuid: str, *, is_running: bool) -> AbstractContextManager[bool]:
        """Drain the Node of the VM with this system UUID if it runs, and save an etcd snapshot if it is a server.

        Meanwhile no other server joins or leaves; after an error the Node takes pods again. Yields whether this took
        time, so that the guards have to be checked again. Raises StillMember.
        """
        if not self._config.is_join_wanted:
            return nullcontext(False)
        self._context.journal.interruption.check()
        self._roles.note_role(uuid, vm_notes.role_tag(self._node_of(uuid)))
        return self._joining.changes.prepared(uuid, is_running=is_running)

    def pausing(self, uuid: str, *, is_running: bool) -> AbstractContextManager[bool]:
        """See MembershipChanges.paused. For a VM whose data disk makes it the same member on a new system."""
        if not self._config.is_join_wanted:
            return nullcontext(False)
        self._context.journal.interruption.check()
        return self._joining.changes.paused(uuid, is_running=is_running)

    def check_may_stop(self, uuid: str) -> None:
        """Raise StillMember if the other servers could not go on while k3s is stopped in the VM with this UUID."""
        from homelab.k3s_manager.leaving import check_quorum_meanwhile

        if node := self._node_of(uuid):
            check_quorum_meanwhile(node, self._servers.nodes())

    def stop_for_shutdown(self, plan: NodePlan) -> None:
        """Stop k3s and the pods of a Ready member that is about to shut down. If that fails, it only takes longer."""
        from homelab.k3s_manager.mounting import mount_data
        from homelab.k3s_manager.stopping import stop_for_shutdown

        vm = plan.facts.found
        if not self._last_facts.has_ready(vm):
            return
        try:
            # nothing is mounted in a system that is about to end, nor noted of it
            shell = Guests(self._context, mount_data, is_read_only=True).login(plan.config, vm)
            stop_for_shutdown(shell, vm.title)
        except Interrupted:
            raise
        except HomelabError as error:
            self._progress(f"{plan.config.vm_name}: its pods cannot be stopped first, which costs 90 s: {error}")

    def save_belongings(self, plan: NodePlan) -> None:
        """Have a system that is about to be replaced copy its fstab and /home, also one that makes no copies yet.

        If that fails, the report tells from when the last copy is.
        """
        from homelab.k3s_manager.belongings_copy import save
        from homelab.k3s_manager.mounting import mount_data

        vm = plan.facts.found
        if not is_in_use(vm.config) or not (self._last_facts.has_ready(vm) or does_agent_answer(self._context.pve, vm)):
            return
        try:
            save(Guests(self._context, mount_data, is_read_only=True).login(plan.config, vm))
        except Interrupted:
            raise
        except HomelabError as error:
            self._progress(f"{plan.config.vm_name}: its /home cannot be copied first: {error}")

    def belongings(self, plan: NodePlan, vm: VmFacts) -> tuple[Outcome, ...]:
        """What has come along to the VM's other system and what has not; nothing unless it has just got one."""
        rebuild = rebuild_in(vm.config.notes)
        if rebuild is None or not plan.is_write or not (rebuild.is_new or is_in_use(vm.config)):
            return ()
        from homelab.k3s_manager.belongings_restore import left_on_unused_disk, outcomes, restored_in

        result = restored_in(self.guests.login(plan.config, vm))
        if result.left_out and not rebuild.is_lost:
            vm_notes.note_only_copy(self._context.pve, vm, rebuild.volume)
        if rebuild.copies_data:
            return (*outcomes(plan, result, has_old_disk=False), *left_on_unused_disk(plan, result, rebuild.volume))
        return tuple(outcomes(plan, result, has_old_disk=old_system_in(vm.config) is not None and not rebuild.is_lost))

    def ready_workloads(self) -> Mapping[str, int]:
        """The ready pods of each Deployment and StatefulSet, by name; empty without a cluster. Raises HomelabError."""
        from homelab.k3s_manager.disruption import read_ready_pods

        return read_ready_pods(self._servers) if self._config.is_join_wanted else {}

    def reasons_to_wait(self, name: str, before: Mapping[str, int]) -> tuple[str, ...]:
        """Why the machine of the Node called `name` may not go down now. `before` is an earlier ready_workloads()."""
        from homelab.k3s_manager.disruption import reasons_to_wait

        return reasons_to_wait(self._servers, name, before) if self._config.is_join_wanted else ()

    def remove(self, name: str, uuid: str, *, is_off: bool = True) -> None:
        """Remove the VM with this system UUID from the cluster: etcd member, Node, node-password secret.

        Raises StillMember, with nothing removed, if etcd would lose its quorum, and Interrupted after Ctrl-C.
        """
        if self._config.is_join_wanted:
            self._context.journal.interruption.check()
            self._joining.changes.remove(name, uuid, is_off=is_off)
            self._removed.add(uuid)

    # --- joining ---------------------------------------------------------------------------------------------

    def prepare(self, plan: Plan) -> None:
        """Pass the plan to the role assignment, which decides about all VMs together."""
        self._roles.prepare(plan)

    @contextmanager
    def working_on(self, node: NodePlan) -> Iterator[None]:
        """While a server's VM is started or gets a new system, the time that others wait for k3s does not count."""
        vm = node.facts.vm
        if not (vm and node.is_write and (TAG_SERVER in vm.config.tags or self._last_facts.knows_as_server(vm))):
            yield
            return
        done = threading.Event()
        self._joining.server_vms_done.append(done)
        try:
            yield
        finally:
            done.set()

    def exclude(self, node: NodePlan) -> None:
        """Leave the node out of the role assignment: it has no running VM. No effect once roles are assigned."""
        self._roles.exclude(node)

    def keep_member(self, plan: NodePlan, vm: VmFacts, facts: K3sFacts) -> tuple[Outcome, ...]:
        """See Joining.keep_member. A VM that was a Ready member before the run is not even logged in to."""
        has_left = vm.config.uuid in self._removed  # since `facts` were read
        node = facts.node(plan.config.vm_name) if facts.is_known and not has_left else None
        if plan.was_running and node and is_member(node, vm):
            return (*self._members.keep(plan, node), *self._members.follow_settings(plan, node))
        return self._joining.keep_member(plan, vm, facts)

    def wait_for_cloud_init(self, plan: NodePlan, shell: Shell) -> tuple[Outcome, ...]:
        """See Joining.wait_for_cloud_init."""
        return self._joining.wait_for_cloud_init(plan, shell)

    def join(self, plan: NodePlan, vm: VmFacts, shell: Shell) -> tuple[Outcome, ...]:
        """See Joining.join."""
        return self._joining.join(plan, vm, shell)

    def give_up(self, plan: NodePlan, vm: VmFacts, facts: K3sFacts, error: HomelabError) -> tuple[Outcome, ...]:
        """Say why the VM is no member, and let other VMs and runs go on without it."""
        vm_notes.release_claim(self._context, vm)
        hanging = None if isinstance(error, Interrupted) else self.guests.hanging.get(vm.config.uuid)
        if hanging and facts.problem:  # k3s may not answer because this is its server
            error = hanging
        if error is hanging and (plan.was_running or plan.action is Action.START):  # else it has a new system already
            self._context.report.hanging[plan.name] = error.problem
        what, name = error.what, plan.config.vm_name
        if vm.config.uuid not in self._members_seen:
            self._joining.pass_role_on(plan, vm)
            state = plan.unknown_membership if facts.problem else f"{name} is not joined"
            what = f"{state}: {_without_name(name, what)}"
        return (Outcome(plan.name, Status.FAILED, what, error.why, error.cure or "run again"),)

    def note_member(self, plan: NodePlan, vm: VmFacts) -> tuple[Outcome, ...]:
        """Note in Proxmox which cluster the VM is in, and give its Node what people had given to the one before it."""
        lines = self._members.take_over(plan, vm)
        self._members_seen.add(vm.config.uuid)
        joining = self._loaded_joining
        has_joined_now = joining is not None and vm.config.uuid in joining.started_uuids
        if has_joined_now or TAG_UNFINISHED in vm.config.tags:
            self._joining.orders.delete_token_of(plan.config.vm_name)
            return (*lines, *self._note_role(plan, vm))
        if drive_of(vm.config) and not is_use_noted(vm.config) and not vm.status.lock:
            self._look_at_data_disk(plan, vm)
        vm_notes.complete_notes(self._context, self._servers, vm)
        is_mistaken = TAG_AGENT in vm.config.tags and self._last_facts.knows_as_server(vm)
        if is_mistaken and vm_notes.correct_role_tag(self._context, self._servers, vm):
            what = f"{plan.config.vm_name} is a k3s server, and is tagged {TAG_SERVER} now, not {TAG_AGENT}"
            return (*lines, Outcome(plan.name, Status.CHANGED, what))
        return lines

    def _look_at_data_disk(self, plan: NodePlan, vm: VmFacts) -> None:
        """Log in to a member, which has it find its data disk by UUID, and notes that and the use of the disk.

        That is missing in VMs of earlier versions, after the disk was moved to another storage, and if `data-disk` was
        killed at its end, which raises HomelabError.
        """
        name, is_by_uuid = plan.config.vm_name, is_disk_by_uuid(vm.config.notes)
        try:
            self.guests.login(plan.config, vm)
        except Interrupted:
            raise
        except HomelabError as error:
            if not is_in_use(vm.config):
                raise
            if is_by_uuid:
                return
            why = f"its data disk has another name there, and homelab cannot prepare the VM for that: {error}"
            cure = f"; try: {error.cure}" if error.cure else ""
            self._context.report.warn(f"k3s of {name} may not start on Proxmox VE 9: {why}{cure}")
            return
        if not is_by_uuid:
            self._context.report.note(f"{name} finds its data disk by UUID from now on: Proxmox VE 9 changes its name")

    def _note_role(self, plan: NodePlan, vm: VmFacts) -> tuple[Outcome, ...]:
        """Write cluster and role to the VM's notes and tags, where they outlast its Node, and mark it finished.

        Returns what the user has to know: an error, or the address of a new server, which must not change.
        """
        try:
            member = self._servers.node(vm.config.name.lower())
            installed = self._joining.joined_as.get(vm.config.uuid)
            role = vm_notes.ROLE_TAGS[installed] if installed else vm_notes.role_tag(member)
            if member and member.is_server:
                self.guests.trust_by_address(vm, member.addresses)
            vm_notes.note_member(self._context.pve, vm, role, self._servers.ca_hash)
        except HomelabError as error:
            what = f"VM {vm.config.name} has joined, but lacks the tag of its role"
            return (Outcome(plan.name, Status.FAILED, what, str(error), error.cure or "run again"),)
        told = self._address_to_reserve(plan, vm, member) if member and member.is_server else ""
        return (Outcome(plan.name, Status.OK, told),) if told else ()

    def _address_to_reserve(self, plan: NodePlan, vm: VmFacts, server: K3sNode) -> str:
        """Empty if the server before it had the same address, and during create-cluster, which tells them all."""
        address = next(filter(is_address, server.addresses), "")
        if address in self._addresses.remembered(server) or vm_of_new_cluster(self._context.journal):
            return ""
        return address_to_reserve(plan.config, vm.config, address)

    def finish(self, plan: NodePlan, vm: VmFacts, before: K3sFacts) -> tuple[Outcome, ...]:
        """Install the packages that are missing, and tell of full disks. Without a cluster, mark the VM finished."""
        try:
            self._context.journal.interruption.check()
            agent = ask_agent(self._context.pve, vm)
            lines = self.packages.finish(plan, vm) if needs_packages(self._context, vm, agent) else ()
        except Interrupted:
            return ()
        member = before.node(plan.config.vm_name) if plan.was_running else None
        lines += tuple(full_disks(plan.name, vm, agent.file_systems, member))
        return lines if self._config.is_join_wanted else (*lines, *self._mark_finished(plan.name, vm))

    def _mark_finished(self, node: str, vm: VmFacts) -> tuple[Outcome, ...]:
        if TAG_UNFINISHED not in vm.config.tags:
            return ()
        try:
            vm_notes.note_finished(self._context.pve, vm)
        except HomelabError as error:
            what = f"VM {vm.config.name} runs, but still has the tag {TAG_UNFINISHED}"
            return (Outcome(node, Status.FAILED, what, str(error), error.cure or "run again"),)
        return ()

    def summary(self, before: K3sFacts) -> tuple[Outcome, ...]:
        """Outcomes about the cluster as a whole, once all nodes are done."""
        if not before.is_wanted:
            skipped = Outcome("k3s", Status.SKIPPED, NOT_WANTED, way_to_cluster(before))
            return () if self._config.is_new_cluster else (skipped,)
        voters = self._check_voters() if self._roles.has_new_server else ()
        return (*voters, *self._remember_cluster())

    def _remember_cluster(self) -> tuple[Outcome, ...]:
        """Store the cluster, its servers and our VMs for later runs. They work without, so a failure only warns."""
        if not (self._members_seen and self._addresses.seen and self._servers.cluster):
            return ()
        try:
            GuestKeys(self._context.folder).note_seen(sorted(self._members_seen))
            self._memory.keep(self._servers.cluster._replace(servers=self._addresses.seen))
        except HomelabError as error:
            what = "the addresses of the k3s servers could not be saved"
            return (Outcome("k3s", Status.SKIPPED, what, str(error), error.cure),)
        return ()

    def _check_voters(self) -> tuple[Outcome, ...]:
        """Report an even number of etcd voters. Two is a failure, since etcd then stops if either goes down."""
        facts = self.observe()
        count = len(facts.voters)
        if not facts.is_known or not count or count % 2:
            return ()
        names = " and ".join(sorted(voter.name for voter in facts.voters))
        agents = possible_servers(self._context.config.nodes, facts)
        if count > 2:
            cure = "make one of them an agent, or another node a server (K3S_ROLE_n)"
            return (Outcome("k3s", Status.SKIPPED, f"the cluster has {even_voters(count, agents)}", names, cure),)
        return (
            Outcome(
                "k3s",
                Status.FAILED,
                "the cluster has only two voting servers",
                f"{names}: if either fails, it stops working",
                f"make a third VM a server ({making_third(agents)}); if a node has failed, run again once it is well",
            ),
        )


def _is_starting(facts: K3sFacts) -> bool:
    return facts.problem is not None and STARTING in facts.problem.why


def _check_data_folder(name: str, node: K3sNode | None) -> None:
    """Raise NodeFailed if k3s has its data where no data disk is mounted."""
    folder = flags.data_folder(node.settings or {}) if node else flags.DATA_FOLDER
    if folder != flags.DATA_FOLDER:
        cure = "keep the VM as it is; or move that data by hand, and take data-dir out of its k3s settings"
        raise NodeFailed(f"{name} keeps its k3s data in {folder}", "a data disk would not have it", cure)


def _without_name(name: str, what: str) -> str:
    """`what` for a message that has named the VM already: `NAME is off` becomes `it is off`, `NAME: text` `text`."""
    if what.startswith(f"{name} "):
        return f"it{what.removeprefix(name)}"
    return without_name(what, name)
