"""Connects `init` to the first Proxmox host, as root over SSH or otherwise with an API token."""

from dataclasses import dataclass
from typing import NamedTuple

from homelab.cli.commands.init.prompts import Prompts
from homelab.cli.commands.trust import IdentityChecks
from homelab.clients import tcp_probe
from homelab.clients.proxmox import parsers
from homelab.clients.proxmox.api_token import NAME, USER
from homelab.clients.proxmox.api_transport import ApiAddress, ApiTransport, UnknownCertificate
from homelab.clients.proxmox.connection import NodeConnection
from homelab.clients.proxmox.queries import ProxmoxQueries
from homelab.clients.proxmox.ssh_transport import NOT_FOUND, SshTransport
from homelab.clients.proxmox.tls import CertificateVerifier, TlsTrust
from homelab.clients.ssh.host_keys import KeyRefused, LoginRefused, UnknownHostKey
from homelab.clients.ssh.shell import Shell, SshPool
from homelab.config.parsers import BadValue, api_address, api_token, host_and_port
from homelab.context.trust import TRUST_QUESTION, TrustManager
from homelab.errors import (
    UNAUTHORIZED,
    CannotBegin,
    ChangedIdentity,
    Failed,
    NodeFailed,
    Refused,
    Unreachable,
    join_hints,
    run_hint,
)
from homelab.model import ClusterStatus, ProxmoxHost
from homelab.model.settings import ApiToken, Config, Via, is_address
from homelab.runtime.clock import Clock
from homelab.runtime.invocation import command
from homelab.runtime.urls import join_host_port

COMMON_HOST_NAMES = ("pve", "pve.local", "proxmox", "proxmox.local")
DNS_TIMEOUT_S = 3.0
AGAIN = "again"
TOKEN = "token"
"""AGAIN and TOKEN are the possible answers after a failed SSH login."""


class FirstNode(NamedTuple):
    """The node that `init` is connected to."""

    name: str
    host: str
    """The value for its NODE_HOST_n."""
    members: tuple[ProxmoxHost, ...]
    pve: ProxmoxQueries
    """A client for its whole cluster."""
    root: SshTransport | None
    """None if the API is used."""
    token: ApiToken | None = None
    """The token that the user entered, if any."""


@dataclass(frozen=True, slots=True)
class FirstNodeConnector:
    """Finds the first node and connects to it."""

    prompts: Prompts
    config: Config
    """Supplies the ports, keys and users that are set in the environment."""
    shells: SshPool
    identities: TrustManager
    clock: Clock
    again: str = "run init again"
    """The phrase with which messages ask the user to repeat the command."""

    def first_node(self, node_address: str) -> FirstNode:
        """Connect to `node_address`. Prompt for an address if it is empty or the connection fails."""
        resolved = "" if node_address else tcp_probe.find_resolvable_name(COMMON_HOST_NAMES, DNS_TIMEOUT_S)
        if self.prompts.uses_defaults and not (node_address or resolved):
            why = f"none of the usual host names ({', '.join(COMMON_HOST_NAMES)}) resolves on this machine"
            raise CannotBegin(
                "no Proxmox address was given",
                why,
                run_hint("Pass the address of a Proxmox host:", command("init ADDRESS --yes")),
            )

        host = parse_address_argument(node_address) if node_address else self._ask_address(resolved)
        while True:
            try:
                return self._connect(host)
            except (UnknownHostKey, UnknownCertificate, ChangedIdentity):
                raise
            except Failed as error:
                if self.prompts.uses_defaults:
                    raise
                self.prompts.show_error(error)
            host = self._ask_address(host if is_address(host_and_port(host)[0]) else resolved)

    def _ask_address(self, default: str) -> str:
        return self.prompts.ask("Address of one of your Proxmox hosts", default, parse_address)

    def _connect(self, host: str) -> FirstNode:
        """Connect over SSH, and fall back to the API."""
        name, port = host_and_port(host)
        host = name if port == self.config.api_port else host
        shell = self.shells.node(name, self.config.ssh_port)
        while True:
            try:
                return self._connect_by_ssh(host, shell)
            except UnknownHostKey as unknown:
                cure = join_hints(
                    run_hint(f"Log in once manually and verify the host key, then {self.again}:", shell.ssh_command),
                    "Alternatively, set SSH_KNOWN_HOSTS to a known_hosts file that contains the key.",
                )
                raise UnknownHostKey(unknown.what, unknown.why, cure) from None
            except ChangedIdentity:
                if not self._accepts_new_key(shell):
                    raise
            except Unreachable as error:
                if self.config.api.token or not self._should_retry_ssh(host, error):
                    return self._connect_by_token(host)

    def _connect_by_ssh(self, host: str, shell: Shell) -> FirstNode:
        root = SshTransport("", shell, self.config.ssh.user)
        shell.forget_refusal()  # the user may have authorized the key since the last attempt
        root.connect()
        try:
            status = parsers.parse_cluster_status(root.call("GET", "/cluster/status"))
        except Refused as refused:
            if refused.status != NOT_FOUND:
                raise
            why = "the pvesh command was not found there"
            raise NodeFailed(
                f"{shell.where} is not a Proxmox host", why, "Use the address of a Proxmox host."
            ) from refused
        return self._build_first_node(host, status, root)

    def confirm_host_key(self, host: str) -> None:
        """Log in to another node, prompting for an unknown or changed host key. Raise if the key is not trusted."""
        shell = self.shells.node(host, self.config.ssh_port)
        try:
            shell.connect()
        except ChangedIdentity:
            if not self._accepts_new_key(shell):
                raise
        except UnknownHostKey:
            raise
        except Unreachable as error:
            self.prompts.show_error(error)

    def accepts(self, token: ApiToken, first: FirstNode) -> bool:
        """Return whether the node accepts the token. Raise Failed if that cannot be determined.

        The token is tried, because a token with the same name may have a different secret.
        """
        name, port = host_and_port(first.host)
        try:
            self._create_api(name, port or self.config.api_port, token, first.root).call("GET", "/version")
        except Refused as refused:
            if refused.status != UNAUTHORIZED:
                raise
            return False
        return True

    def _accepts_new_key(self, shell: Shell) -> bool:
        """Ask the user to confirm a changed host key, as after a reinstall. If confirmed, store it and return True."""
        if self.prompts.uses_defaults:
            return False
        key_check = IdentityChecks(self.config, self.identities.store).host_key(shell)
        if not self.prompts.questions.agreed(key_check.lines, TRUST_QUESTION):
            return False
        key_check.keep()
        return True

    def _should_retry_ssh(self, host: str, error: Unreachable) -> bool:
        """Explain how to enable the SSH login. Return True to retry SSH, or False to use an API token.

        Raise `error` if prompting is disabled, or Unreachable if the API does not respond either.
        """
        name, port = host_and_port(host)
        endpoint = (name, port or self.config.api_port)
        probes = tcp_probe.TcpProber()
        probes.start([endpoint])
        probes.wait_until(probes.all_done)
        if not probes.is_open(endpoint):
            raise _not_proxmox_error(endpoint, error, probes.describe_failure(endpoint))
        if self.prompts.uses_defaults:
            raise error

        if isinstance(error, KeyRefused) and not error.untried_key_hint:
            commands = [f"  {line}" for line in error.commands]
            self.prompts.explain(
                f"{error}", "To allow SSH logins from this machine, run this in another terminal:", *commands
            )
        else:
            self.prompts.show_error(error)
        question = f'Type "{AGAIN}" to retry SSH, or "{TOKEN}" to use an API token instead'
        return self.prompts.ask(question, AGAIN, _parse_retry_answer)

    def _connect_by_token(self, host: str) -> FirstNode:
        """Connect through the API, with the token from the environment or one that the user creates and enters."""
        name, explicit_port = host_and_port(host)
        port = explicit_port or self.config.api_port
        if token := self.config.api.token:
            return self._try_token(host, name, port, token)
        self.prompts.explain(
            f"Create a token at https://{name}:{port} under Datacenter > Permissions > API Tokens > Add:",
            f"  User {USER}, Token ID {NAME}, Privilege Separation off",
        )
        while True:
            token = self.prompts.ask("Token secret (input is hidden)", "", parse_entered_token, is_hidden=True)
            self.prompts.questions.report.hide(token.secret)
            try:
                return self._try_token(host, name, port, token)._replace(token=token)
            except Refused as refused:
                if refused.status != UNAUTHORIZED:
                    raise
                self.prompts.say(f"  Proxmox rejected the token {token.user}!{token.token_id} with that secret.")

    def _create_api(self, name: str, port: int, token: ApiToken, root: SshTransport | None = None) -> ApiTransport:
        ca_bundle = self.config.api.ca_bundle
        known = self.identities.certificate(name, port, is_confirmed=ca_bundle is not None)
        verifier = None if ca_bundle else CertificateVerifier(self.identities, root)
        return ApiTransport(ApiAddress(name, port, TlsTrust(ca_bundle, None, known)), token, self.clock, verifier)

    def _try_token(self, host: str, name: str, port: int, token: ApiToken) -> FirstNode:
        api = self._create_api(name, port, token)
        try:
            status = parsers.parse_cluster_status(api.call("GET", "/cluster/status"))
        except UnknownCertificate as unknown:
            cure = join_hints(
                f"Verify the fingerprint on the console of the Proxmox host, then {self.again}.",
                "Alternatively, set PROXMOX_CA_BUNDLE to a copy of /etc/pve/pve-root-ca.pem from the cluster.",
            )
            raise UnknownCertificate(unknown.what, unknown.why, cure, shown=unknown.shown) from None
        return self._build_first_node(host, status, api)

    def _build_first_node(self, host: str, status: ClusterStatus, connection: ApiTransport | SshTransport) -> FirstNode:
        """Return the node that answered with this `status`, and a client that uses the same `connection`."""
        local_name, address = next(
            ((member.name, member.address) for member in status.members if member.is_local), ("", "")
        )
        name, port = host_and_port(host)
        if address and not is_address(name) and not tcp_probe.find_resolvable_name([name], DNS_TIMEOUT_S):
            host = join_host_port(address, port)  # only ssh_config resolves the name, so the API could not use it

        on_fallback = self.prompts.questions.report.fallback
        root = connection if isinstance(connection, SshTransport) else None
        api = connection if isinstance(connection, ApiTransport) else None
        ssh = root.expecting(local_name) if root else None  # `qm` runs only on a host whose name is known
        link = NodeConnection(local_name, api, ssh, Via.SSH if root else Via.API, on_fallback)
        return FirstNode(local_name, host, status.members, ProxmoxQueries({local_name: link}, self.clock), root)


def _not_proxmox_error(api: tcp_probe.Endpoint, error: Unreachable, why: str) -> Unreachable:
    """Build the error for a machine that responds to neither the API nor SSH, or is not the intended machine."""
    host, port = api
    cure = f"Use the address of the Proxmox web interface (https://ADDRESS:{port})."
    if isinstance(error, LoginRefused):
        service = run_hint(f"If {host} is the right address, run this on it:", "systemctl status pveproxy")
        return Unreachable(
            f"{host} does not appear to be a Proxmox host",
            f"port {port}: {why}; SSH: {error.why}",
            join_hints(cure, service),
        )
    cure = join_hints(tcp_probe.local_network_hint(why, error.why), cure)
    return Unreachable(f"no Proxmox host responds at {host}", f"port {port}: {why}; SSH: {error.why}", cure)


def parse_address(text: str) -> str:
    """Parse a host with an optional API port, also as root@HOST or as a URL such as https://192.168.4.11:8006/."""
    if "@" in text.partition("/")[0].removeprefix("root@"):
        raise BadValue("only root@ may precede it", "the address alone, with SSH_USER set in the environment")
    try:
        host, port = api_address(text.removeprefix("root@"))
    except BadValue as bad:
        raise BadValue("it is neither an address nor a host name", "an address such as 192.168.4.11") from bad
    return join_host_port(host, port)


def parse_address_argument(text: str) -> str:
    """Parse the ADDRESS argument. Raise CannotBegin if it is invalid."""
    try:
        return parse_address(text)
    except BadValue as bad:
        raise CannotBegin(f"{text} is not a valid Proxmox address", bad.why, f"Use {bad.wanted}.") from bad


def parse_entered_token(text: str) -> ApiToken:
    """Parse a full token (USER!ID=SECRET), or only the secret of a token with the suggested user and ID."""
    return api_token(text if "!" in text else f"{USER}!{NAME}={text}")


def _parse_retry_answer(text: str) -> bool:
    if text.lower() not in (AGAIN, TOKEN):
        raise BadValue("it is not a valid choice", f"{AGAIN} or {TOKEN}")
    return text.lower() == AGAIN
