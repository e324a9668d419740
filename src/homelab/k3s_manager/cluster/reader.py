"""Reads the cluster through the Kubernetes API or over SSH, and remembers it for later runs."""

from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from functools import partial

from homelab.clients import kubeconfig
from homelab.context import Context
from homelab.errors import Failed, Problem, TimedOut, Unreachable, or_none
from homelab.guest.access.own_key import authorize_own_key
from homelab.guest.access.qemu_agent import is_agent_responding
from homelab.k3s_manager.cluster import ca
from homelab.k3s_manager.cluster.agent_discovery import GuestAgentDiscovery
from homelab.k3s_manager.cluster.api_reader import ApiReader
from homelab.k3s_manager.cluster.parsers import KubeObject, find_unlabelled_nodes
from homelab.k3s_manager.cluster.server import K3sStarting, ServerState
from homelab.k3s_manager.cluster.server_addresses import ServerAddresses
from homelab.k3s_manager.cluster.server_pool import ClusterStarting, ServerPool
from homelab.k3s_manager.cluster.stopped_servers import StoppedServers
from homelab.k3s_manager.cluster.vm_membership import MembershipReader
from homelab.model import K3sFacts, KnownCluster, NodeFacts, VmFacts
from homelab.model.settings import is_address
from homelab.model.warning import API_SKIPPED
from homelab.planning.schedule.signs import VmActivity
from homelab.runtime.clock import Backoff, Wait, wait_for
from homelab.state.journal import find_bootstrap_uuid
from homelab.state.trust_store import ClusterStore

STARTUP_TIMEOUT_S = 60


class ClusterReader:
    """The cluster at K3S_EXISTING_NODE_IP. If that is not set, no server is contacted."""

    def __init__(self, context: Context, *, fallback_servers: Sequence[str] = ()) -> None:
        """`fallback_servers` are the addresses to use if K3S_EXISTING_NODE_IP is not set."""
        settings = context.config.k3s
        self._context = context
        self._config = settings._replace(existing_servers=settings.existing_servers or tuple(fallback_servers))

        self.memory = ClusterStore(context.state_dir, is_read_only=context.is_dry_run)
        self._stopped_servers = StoppedServers(context.pve)
        self.servers = self._create_server_pool()
        warn = partial(self._context.report.warn, kind=API_SKIPPED)
        self._api = ApiReader(
            self._config, self._read_kubeconfig, self.servers, context.report.note, warn_of_skipped_api=warn
        )
        self.addresses = ServerAddresses(context.config, self.servers)
        self.last_facts = K3sFacts(is_wanted=self._config.is_join_wanted)
        """The result of the last call of `observe`."""

    @property
    def cluster(self) -> KnownCluster | None:
        """Return the cluster that has answered in this run, or else the one that an earlier run saved."""
        return self.servers.cluster or self.servers.known

    def _create_server_pool(self) -> ServerPool:
        """Return the pool that runs commands on a server. It contacts none before it is used."""
        context = self._context
        known = None
        store_error = None
        try:
            known = self.memory.load()
        except Failed as error:
            store_error = error

        authorize = None if context.is_dry_run else partial(authorize_own_key, context)
        return ServerPool(
            config=self._config,
            connect=context.server_shell,
            guests=GuestAgentDiscovery(context.pve, authorize),
            known=known,
            memberships=MembershipReader(context.pve, context.config.nodes),
            warn=context.report.warn,
            store_error=store_error,
            are_all_stopped=self._stopped_servers.are_still_stopped,
            clock=context.clock,
        )

    def is_known_ca(self, ca_pem: str) -> bool:
        """Return whether this CA is that of the cluster which earlier runs have seen."""
        known = self.servers.known
        return known is not None and known.is_same_as(KnownCluster(ca.cluster_ids(ca_pem)))

    def _read_kubeconfig(self) -> kubeconfig.Credentials | None:
        """Return this cluster's credentials from the user's kubeconfig, if it has any, and hide them in all output."""
        hosts = (*self._config.existing_servers, *filter(None, [self._config.virtual_ip]))
        credentials = kubeconfig.read_credentials(self._config.kubeconfigs, hosts, self.is_known_ca)
        secrets = (credentials.key_pem, credentials.token) if credentials else ()
        self._context.report.hide(*(secret for secret in secrets if secret))
        return credentials

    def note_vms(self, vms: Iterable[VmFacts]) -> None:
        """Record the state of the VMs, so that servers that are stopped are not waited for again and again."""
        self._stopped_servers.note(self.servers.known, vms)

    def search_stopped_servers(self) -> None:
        """If all servers are stopped, try SSH now, so that its timeout overlaps with that of the Kubernetes API.

        `observe` reports the result.
        """
        if self._config.existing_servers and self._stopped_servers.are_still_stopped():
            or_none(self.servers.read_state)

    def observe(self) -> K3sFacts:
        """Return the cluster's Nodes, or why they cannot be read. Wait up to a minute for a server that is starting."""
        cluster = self._read_facts()
        if cluster.is_starting:
            wait = Wait(
                "k3s did not start",
                STARTUP_TIMEOUT_S,
                self._context.clock,
                pace=Backoff(first_s=2, longest_s=5),
                step="waiting for k3s to finish starting",
            )
            with suppress(TimedOut):
                cluster = wait_for(self._read_facts, lambda polled: not polled.is_starting, wait)

        self.last_facts = cluster
        return cluster

    def _read_facts(self) -> K3sFacts:
        """Read the Nodes once, through the Kubernetes API or else over SSH. A failure becomes part of the facts."""
        listed = self._config.existing_servers
        known = tuple(server.uuid for server in self.servers.known.servers) if self.servers.known else ()
        if not listed:
            return K3sFacts(is_wanted=False, known_servers=known, remembered=self._remembered_addresses())

        try:
            api_result = self._api.read_state()
            # Only etcd knows more about a Node without a role, and etcd has to be queried on a server.
            if api_result and not find_unlabelled_nodes(api_result[1].nodes):
                address, answer = api_result
            else:
                address, answer = self._read_over_ssh()
        except Failed as error:
            problem = Problem("cannot query k3s", str(error), error.cure or "Check K3S_EXISTING_NODE_IP.")
            return K3sFacts(
                is_wanted=True,
                problem=problem,
                server_address=listed[0],
                listed=listed,
                known_servers=known,
                is_starting=isinstance(error, K3sStarting | ClusterStarting),
                is_unreachable=isinstance(error, Unreachable),
                is_silent=self.servers.is_search_unanswered,
            )

        self.addresses.note(answer.nodes)
        return K3sFacts(
            is_wanted=True, nodes=answer.nodes, server_address=address, answered_by=answer.host_name, listed=listed
        )

    def _remembered_addresses(self) -> tuple[str, ...]:
        """Return the addresses of the servers that earlier runs saw, or none while `create-cluster` is unfinished."""
        known = self.servers.known
        if known is None or self._config.is_new_cluster or find_bootstrap_uuid(self._context.journal):
            return ()
        return tuple(next(filter(is_address, server.addresses), server.name) for server in known.servers)

    def _read_over_ssh(self) -> tuple[str, ServerState]:
        """Return the address that answered and the state that it reported.

        If only a remembered server answers, return the first listed address, which is the one that messages name.
        """
        server, answer = self.servers.read_state()
        if self.servers.is_unlisted(server):
            return self._config.existing_servers[0], answer._replace(host_name="")
        return server.address, answer

    @property
    def uses_ssh(self) -> bool:
        """Whether `observe` had to log in to a server, because it could not use the Kubernetes API."""
        return self._api.is_disabled

    def list_objects(self, path: str) -> list[KubeObject]:
        """Return the objects at a path of the Kubernetes API, by the route that `observe` took. Raises Failed."""
        return self._api.list_objects(path)

    def stream_pods(self) -> Iterator[KubeObject]:
        """Yield all pods of the cluster, by the route that `observe` took. Raises Failed."""
        return self._api.stream_pods()

    def observe_activity(self, node: NodeFacts) -> VmActivity:
        """Return what is needed to tell whether someone is at work on the VM.

        A scheduled run reads the cluster again, because a node may have been cordoned since the run began.
        """
        if not self._context.config.request.is_unattended:
            return VmActivity(node)
        return VmActivity(node, self._read_facts())

    def remember_cluster(self) -> None:
        """Save the cluster and its servers for later commands, if one has responded. Raises Failed."""
        if self.servers.cluster and self.addresses.seen:
            self.memory.keep(self.servers.cluster._replace(servers=self.addresses.seen))

    def is_responsive(self, vm: VmFacts) -> bool:
        """Return True if the VM was a Ready node when the cluster was last read, or if its guest agent answers."""
        return self.last_facts.has_ready(vm) or is_agent_responding(self._context.pve, vm)
