"""Fetches the admin kubeconfig from a server and finds an API URL that is reachable from this machine."""

import re
from collections.abc import Iterator, Sequence
from pathlib import Path

from homelab.clients import kubeconfig
from homelab.clients.kubernetes import KubernetesApi, build_api_url
from homelab.config.files import file_identity, file_path, is_file
from homelab.context import Context
from homelab.errors import Failed, Problem, run_hint
from homelab.k3s_manager.cluster.server import K3sServer
from homelab.k3s_manager.cluster.server_pool import ServerPool
from homelab.model import K3sNode
from homelab.model.settings import Config, Secret
from homelab.planning.servers.virtual_ip import has_in_certificate
from homelab.runtime.invocation import command


def fetch_admin_access(context: Context, servers: ServerPool) -> tuple[Secret, str]:
    """Return the admin kubeconfig and the API URL to use with it from this machine.

    Try K3S_VIP, K3S_SERVER_URL and then each server. If none responds, warn and return the first URL.
    """
    text = servers.ask(K3sServer.kubeconfig)
    context.report.hide(text)
    access = kubeconfig.parse_credentials(text.reveal(), Path("k3s.yaml"))
    context.report.hide(*(secret for secret in (access.key_pem, access.token) if secret))

    nodes = [node for node in servers.nodes() if node.is_server]
    addresses = [address for node in nodes for address in node.addresses]
    server_urls = [build_api_url(address) for address in (*context.config.k3s.existing_servers, *addresses)]
    virtual_ip_url = _virtual_ip_url(context.config, nodes)
    shared_urls = (virtual_ip_url, context.config.k3s.server_url)
    urls = list(dict.fromkeys([*filter(None, shared_urls), *server_urls]))

    failures = []
    for url in urls:
        try:
            KubernetesApi(access, context.clock).get(url, "/version")
        except Failed as error:
            failures.append(error)
        else:
            if virtual_ip_url and url not in shared_urls:
                context.report.warn(_describe_single_server(url, virtual_ip_url))
            return text, url

    context.report.warn(
        Problem("the Kubernetes API is not reachable from this machine", str(failures[0]), failures[0].cure)
    )
    return text, urls[0]


def _describe_single_server(url: str, virtual_ip_url: str) -> Problem:
    return Problem(
        f"the kubeconfig depends on the one server at {url}",
        f"the virtual IP does not answer at {virtual_ip_url}",
        run_hint("Once it answers, run:", command("kubeconfig")),
    )


def _virtual_ip_url(config: Config, servers: Sequence[K3sNode]) -> str:
    """Return the URL of K3S_VIP if every server that may hold it has it in its certificate, and otherwise ""."""
    address = config.k3s.virtual_ip
    names = {node.vm_name for node in config.nodes if node.is_enabled}
    managed = [server for server in servers if server.name in names]
    if address and managed and all(has_in_certificate(server, address) for server in managed):
        return build_api_url(address)
    return ""


def update_kubeconfigs(context: Context, servers: ServerPool) -> Iterator[tuple[Path, str]]:
    """Point the contexts that homelab has added at the best URL, and yield each changed file with that URL.

    No file or context is created, and a host name that the user has entered is kept. Raises Failed.
    """
    config = context.config
    default = kubeconfig.DefaultKubeconfig(file_path(kubeconfig.KUBECTL_FILE), file_identity(config.file))
    paths = dict.fromkeys((file_path(kubeconfig.DEFAULT_OUTPUT), *config.k3s.kubeconfigs, default.path))
    if not any(map(is_file, paths)):
        return

    secret, url = fetch_admin_access(context, servers)
    text = secret.reveal()
    for path in paths:
        old_url = kubeconfig.read_added_url(path, text)
        if old_url == url or not re.fullmatch(r"https://[\d.]+:6443", old_url):
            continue
        if path != default.path:
            kubeconfig.add_context(path, text, url)
        elif not default.write(kubeconfig.render_standalone(text, url), may_create=False):
            fix = run_hint("To print the current settings, run:", command("kubeconfig --output -"))
            context.report.warn(Problem(f"{path} was edited, so it still points to {old_url} and not {url}", cure=fix))
            continue
        yield path, url
