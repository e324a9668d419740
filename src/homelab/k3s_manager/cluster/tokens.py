"""Reads, creates and deletes the tokens that machines use to join the cluster."""

import re
import shlex
from collections.abc import Callable
from typing import NamedTuple

from homelab.clients.ssh import checked
from homelab.errors import Misunderstood, Refused, join_hints, run_hint
from homelab.k3s_manager.cluster import ca, k3s_config
from homelab.k3s_manager.cluster.server import API, K3S, K3sServer, last_line
from homelab.model.settings import Secret

TOKEN_FILES = ("server/node-token", "server/agent-token")
"""Relative to the k3s data directory: the data-dir setting, or its default."""
FULL_TOKEN = re.compile(r"K10([0-9a-f]{64})::\S+")
BOOTSTRAP_TTL = "75m"
"""Longer than it takes to install an agent on a small machine and wait until it is Ready."""
BOOTSTRAP_TOKENS_SINCE = (1, 28)
"""The first k3s version whose agents can restart after their token has expired, using their kubelet certificate.

Source: k3s pull request 6663, issue 7797.
"""
NO_SUCH_COMMAND = "No help topic for 'token'"
"""The error from a k3s release that is too old to create temporary tokens."""


HideSecret = Callable[[Secret], None]
"""Registers a secret that must not appear in any output."""


class JoinTokens(NamedTuple):
    """Full join tokens (`K10<CA hash>::...`). The server token controls the whole cluster: keep it off agents."""

    server: Secret
    agent: Secret

    @property
    def agent_password(self) -> Secret | None:
        """The value of agent-token, which all servers must share; None if agents use the server token.

        Taken from the token file, since k3s may have it from its config, another file or its environment.
        """
        if self.agent.reveal() == self.server.reveal():
            return None
        return Secret(self.agent.reveal().partition("::")[2].partition(":")[2])


def read_tokens(
    server: K3sServer, authority_pem: str, hide: HideSecret, data_dir: str = k3s_config.DEFAULT_DATA_DIR
) -> JoinTokens:
    """Read both permanent tokens, and check their CA hash against `authority_pem`.

    Releases before August 2022 write no agent-token: agents then get the server token.
    """
    files = tuple(f"{data_dir}/{name}" for name in TOKEN_FILES)
    read_files = ["sudo", "-n", "cat", *files]
    result = server.run_unchecked(read_files)
    _hide_tokens(result.stdout, hide)

    lacks_agent_token = result.stdout != "" and checked.missing_paths(result) and files[1] in result.stderr
    if result.exit_code and not lacks_agent_token:
        raise Refused(
            "cannot read the k3s join token",
            f"{server.where}: {last_line(result.stderr)}",
            run_hint(
                "Check that K3S_EXISTING_NODE_IP is a k3s server and that the user can run sudo without a password:",
                f"{server.remote.ssh_command} {shlex.quote(shlex.join(read_files))}",
            ),
            status=result.exit_code,
        )

    # Without an agent token, the first line serves for both. Otherwise a missing line is parsed as "", which fails.
    lines = result.stdout.splitlines()[:1] * 2 if lacks_agent_token else [*result.stdout.splitlines(), "", ""]
    hashes = ca.token_hashes(authority_pem)
    for_servers, for_agents = (
        _parse_token(server, file, line, hashes) for file, line in zip(files, lines, strict=False)
    )
    return JoinTokens(for_servers, for_agents)


def create_token(server: K3sServer, name: str, permanent: JoinTokens, hide: HideSecret) -> Secret:
    """Create a temporary join token for one agent. Its CA hash has to be that of the `permanent` tokens."""
    command = [*K3S, "token", "create", "--ttl", BOOTSTRAP_TTL, "--description", _description(name)]
    output = server.run(command).stdout
    _hide_tokens(output, hide)
    ca_hash = permanent.server.reveal()[3:67]  # the 64 digits after "K10"
    return _parse_token(server, "k3s token create", output, frozenset({ca_hash}))


def delete_token(server: K3sServer, name: str) -> None:
    """Delete the tokens that `create_token` created for this agent, including those from earlier runs."""
    command = [*K3S, "token", "list"]
    result = server.run_unchecked(command)
    if NO_SUCH_COMMAND in (result.stderr or result.stdout):  # an old release, not a server failure
        return
    for line in server.check_result(command, result).stdout.splitlines():
        token_id, *columns = line.split() or [""]
        if _description(name) in columns:
            server.run([*K3S, "token", "delete", token_id])


def _description(name: str) -> str:
    return f"homelab-{name}"


def _hide_tokens(output: str, hide: HideSecret) -> None:
    """Hide each token, and its password part, which works without the rest."""
    for token in output.split():
        for secret in (token, token.rpartition(":")[2] or token):
            hide(Secret(secret))


def _parse_token(server: K3sServer, source: str, line: str, hashes: frozenset[str]) -> Secret:
    """Return the token in a line. Raise if it is malformed or its CA hash is not one of `hashes`."""
    match = FULL_TOKEN.fullmatch(line.strip())
    if not match:
        raise Misunderstood(
            "cannot parse the k3s join token",
            f"{server.where}: {source} does not contain a token of the form K10<hash>::...",
            "Check the file on the server. A full token is required to verify the CA of the cluster.",
        )
    if match[1] not in hashes:
        raise Refused(
            "the k3s join token belongs to another cluster",
            f"{server.where}: the CA hash in the token does not match the CA at {API}",
            join_hints(
                "Check K3S_EXISTING_NODE_IP.",
                run_hint("If it is correct, run this on that server:", "sudo systemctl restart k3s"),
            ),
            status=0,
        )
    return Secret(match[0])
