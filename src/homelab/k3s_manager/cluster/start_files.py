"""Checks the files that k3s parses at its start, and does not start without. Read-only."""

from collections.abc import Container
from contextlib import suppress

from homelab.errors import Misunderstood, Problem, Refused, run_hint
from homelab.k3s_manager.cluster import k3s_config
from homelab.k3s_manager.cluster.server import REGISTRIES, K3sServer
from homelab.model import K3sNode


def list_unparsable_files(machine: K3sServer, node: K3sNode, replaced: Container[str] = ()) -> list[Problem]:
    """Return a problem for each such file of a running node, except for those that are about to be `replaced`.

    A file that cannot be read is skipped, so that it neither blocks a restart nor hides a mistake in another file.
    Raises Failed. Source: k3s, pkg/configfilearg/parser.go and pkg/agent/config/config.go.
    """
    settings = node.settings or {}
    config = str(settings.get("config") or k3s_config.CONFIG_FILE)
    registries = str(settings.get("private-registry") or REGISTRIES)
    paths = [config]
    with suppress(Refused):
        paths = k3s_config.list_config_files(config, machine.list_directory)

    problems = []
    for path in (*paths, registries):
        text = None
        with suppress(Refused):
            text = None if path in replaced else machine.file(path)
        try:
            k3s_config.check_syntax(path, text or "")
        except Misunderstood as error:
            why = f"k3s could not start again, because it {error.what} ({error.why})"
            cure = run_hint(f"Correct that file in {node.name}. To log in, run:", machine.remote.ssh_command)
            problems.append(Problem(f"cannot restart k3s on {node.name}", why, cure))
    return problems
