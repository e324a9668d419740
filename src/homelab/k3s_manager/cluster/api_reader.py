"""Reads the state of the cluster through the Kubernetes API."""

from __future__ import annotations

import shlex
from collections.abc import Callable
from dataclasses import dataclass, field

from homelab.clients.kubeconfig import Access
from homelab.clients.kubernetes import KubernetesApi, UntrustedServer, url_at
from homelab.errors import FORBIDDEN, HomelabError, Refused
from homelab.k3s_manager.cluster.parsers import parse_nodes, parse_uid
from homelab.k3s_manager.cluster.server import Answer
from homelab.k3s_manager.cluster.server_pool import Servers
from homelab.model.settings import K3sConfig
from homelab.runtime.invocation import command

NODES = "/api/v1/nodes"
KUBE_SYSTEM = "/api/v1/namespaces/kube-system"
UNAUTHORIZED = 401


@dataclass(slots=True)
class ApiReader:
    """Reads the cluster's state through the Kubernetes API, with the credentials of the user's kubeconfig.

    Connects to the servers in K3S_EXISTING_NODE_IP, not to the one in the kubeconfig. After any failure, the rest of
    the run uses SSH instead. `access` reads the kubeconfig.
    """

    config: K3sConfig
    access: Callable[[], Access | None]
    servers: Servers
    progress: Callable[[str], None]
    _is_disabled: bool = field(default=False)

    def look(self) -> tuple[str, Answer] | None:
        """The address that answered and the state it reported; None if SSH has to be used."""
        if self._is_disabled:
            return None
        try:
            access = self.access()
            found = self._ask(access) if access else None
        except HomelabError as error:
            self.progress(f"{error}; the cluster is asked over SSH")
            found = None
        self._is_disabled = found is None
        return found

    def _ask(self, access: Access) -> tuple[str, Answer]:
        """Raises at once if a server is not of the kubeconfig's cluster, or not of ours."""
        failures: dict[str, HomelabError] = {}
        api = KubernetesApi(access)
        authority_pem = access.authority_pem
        for address, url in self._endpoints():
            try:
                nodes = parse_nodes(api.get(url, NODES), url)
                uid = _uid(api, url)
            except UntrustedServer:
                self.servers.is_api_foreign = True
                raise
            except HomelabError as error:
                if isinstance(error, Refused) and error.status == UNAUTHORIZED and access.certificate_pem:
                    self.servers.warn(_expired(access))
                    raise
                failures[address] = error
                continue
            answer = Answer("", authority_pem, nodes, uid)
            if wrong_cluster := self.servers.wrong_cluster_error(address, answer):
                self.servers.is_api_foreign = True
                raise wrong_cluster
            self.servers.warn_skipped(failures, f"{address} is asked")
            return address, answer
        raise next(iter(failures.values()))

    def _endpoints(self) -> list[tuple[str, str]]:
        """Host and URL of each listed server, then of K3S_SERVER_URL."""
        listed = [(address, url_at(address)) for address in self.config.existing_servers]
        shared = self.config.server_url
        return [*listed, *([(host_in(shared), shared)] if shared else [])]


def _expired(access: Access) -> str:
    """kubectl is refused as well, so this is worth a warning although the run goes on over SSH."""
    renew = command("kubeconfig", "--output", shlex.quote(str(access.source)))
    return f"k3s does not accept the kubeconfig {access.source}, whose certificate lasts a year; to renew it: {renew}"


def _uid(api: KubernetesApi, url: str) -> str:
    """The uid of the namespace kube-system; empty if the kubeconfig's user may not read it."""
    try:
        return parse_uid(api.get(url, KUBE_SYSTEM), url)
    except Refused as error:
        if error.status != FORBIDDEN:
            raise
        return ""


def host_in(url: str) -> str:
    """The host of https://HOST:PORT."""
    return url.removeprefix("https://").rpartition(":")[0].strip("[]")
