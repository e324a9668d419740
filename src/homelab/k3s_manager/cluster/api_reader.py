"""Reads the state of the cluster through the Kubernetes API."""

import logging
import shlex
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from functools import partial

from homelab.clients.http import SERVER_ERROR
from homelab.clients.kubeconfig import Credentials, add_context
from homelab.clients.kubernetes import KubernetesApi, UntrustedServer, build_api_url
from homelab.errors import FORBIDDEN, UNAUTHORIZED, Failed, HomelabError, Problem, Refused, Unreachable, run_hint
from homelab.k3s_manager.cluster.parsers import KubeObject, parse_items, parse_nodes, parse_uid
from homelab.k3s_manager.cluster.server import K3sServer, ServerState, stream_pods
from homelab.k3s_manager.cluster.server_pool import DataLost, ServerPool
from homelab.model.settings import K3sConfig
from homelab.runtime.invocation import command
from homelab.state.schedule import installation

REJECTED = "k3s rejected the kubeconfig"
NODES = "/api/v1/nodes"
KUBE_SYSTEM = "/api/v1/namespaces/kube-system"

logger = logging.getLogger(__name__)


@dataclass(slots=True)
class ApiReader:
    """Reads the cluster's state through the Kubernetes API, with the credentials of the user's kubeconfig.

    It connects to the servers in K3S_EXISTING_NODE_IP, not to the one in the kubeconfig. After any failure, the rest of
    the run uses SSH instead.
    """

    config: K3sConfig
    access: Callable[[], Credentials | None]
    """Reads the kubeconfig."""
    servers: ServerPool
    note: Callable[[str], None]
    is_disabled: bool = field(default=False)
    warn_of_skipped_api: Callable[[Problem], None] | None = None
    _get: Callable[[str], str] | None = None
    """Requests a path from the endpoint that responded last."""
    _last_url: str = ""

    def read_state(self) -> tuple[str, ServerState] | None:
        """Return the address that responded and the state it reported, or None if SSH must be used."""
        if self.is_disabled:
            return None
        try:
            access = self.access()
            response = self._query_endpoints(access) if access else None
        except Failed as error:
            report = partial(self.note, f"{error}; querying the cluster over SSH instead")
            if isinstance(error, Refused) and error.status >= SERVER_ERROR:
                logger.debug("%s", error)  # the server itself is unwell, which the query over SSH will report
            elif isinstance(error, Unreachable) and not isinstance(error, UntrustedServer):
                self.servers.report_outage(self.config.existing_servers[0], report)
            else:
                report()
            response = None
        self.is_disabled = response is None
        return response

    def list_objects(self, path: str) -> list[KubeObject]:
        """Return the objects at an API path. Raises Failed."""
        return parse_items(self._read_path(path), path)

    def stream_pods(self) -> Iterator[KubeObject]:
        """Yield all pods of the cluster. Raises Failed."""
        return stream_pods(self._read_path, "the cluster")

    def _read_path(self, path: str) -> str | bytes:
        """Return the response for an API path. This uses SSH only if the state was read that way. Raises Failed."""
        if self._get and not self.is_disabled:
            return self._get(path)
        return self.servers.ask(lambda server: server.read_path(path))

    def _query_endpoints(self, access: Credentials) -> tuple[str, ServerState] | None:
        """Return the address of the first endpoint that responds, and the state that it reports.

        Raise without trying the others if an endpoint belongs to another cluster than ours or the kubeconfig's. If it
        rejects the kubeconfig's certificate, warn and return None.
        """
        failures: dict[str, HomelabError] = {}
        api = KubernetesApi(access, self.servers.clock)
        ca_pem = access.authority_pem

        # The endpoints before the one that responded last would only time out again.
        for address, url in sorted(self._endpoints(), key=lambda endpoint: endpoint[1] != self._last_url):
            try:
                nodes = parse_nodes(api.get(url, NODES), url)
                uid = _read_uid(api, url)
            except UntrustedServer:
                self.servers.is_api_foreign = True
                raise
            except Failed as error:
                if isinstance(error, Refused) and error.status == UNAUTHORIZED and access.certificate_pem:
                    self._handle_expiry(access, url)
                    return None
                failures[address] = error
                continue

            state = ServerState("", ca_pem, nodes, uid)
            if wrong_cluster := self.servers.wrong_cluster_error(address, state):
                self.servers.is_api_foreign = not isinstance(wrong_cluster, DataLost)
                raise wrong_cluster

            self.servers.warn_skipped(failures, address, self.warn_of_skipped_api)
            self._get = partial(api.get, url)
            self._last_url = url
            return address, state

        raise next(iter(failures.values()))

    def _handle_expiry(self, access: Credentials, url: str) -> None:
        """Warn of a rejected kubeconfig. A schedule on another machine renews its own. Raises Failed."""
        if not installation.is_on_schedule_host():
            self.servers.warn(_expiry_warning(access))
            return
        why = "its certificate is valid for one year. The schedule renews its own, but yours may have expired too"
        self.servers.warn(Problem(REJECTED, why, run_hint("To renew yours, run:", command("kubeconfig"))))
        add_context(access.source, self.servers.ask(K3sServer.kubeconfig).reveal(), url)

    def _endpoints(self) -> list[tuple[str, str]]:
        """Return the host and URL of each listed server, followed by those of K3S_SERVER_URL."""
        endpoints = [(address, build_api_url(address)) for address in self.config.existing_servers]
        if url := self.config.server_url:
            endpoints.append((host_of_url(url), url))
        return endpoints


def _expiry_warning(access: Credentials) -> Problem:
    """Build the warning about a rejected kubeconfig. The run continues over SSH, but the user's kubectl fails too."""
    renew = command("kubeconfig", "--output", shlex.quote(str(access.source)))
    return Problem(
        REJECTED,
        f"the certificate in {access.source} is valid for one year and may have expired",
        run_hint("To renew it, run:", renew),
    )


def _read_uid(api: KubernetesApi, url: str) -> str:
    """Return the UID of the kube-system namespace, or "" if the kubeconfig's user may not read it."""
    try:
        return parse_uid(api.get(url, KUBE_SYSTEM), url)
    except Refused as error:
        if error.status != FORBIDDEN:
            raise
        return ""


def host_of_url(url: str) -> str:
    """Return the host part of https://HOST:PORT."""
    return url.removeprefix("https://").rpartition(":")[0].strip("[]")
