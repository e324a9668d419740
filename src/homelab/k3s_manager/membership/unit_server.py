"""Corrects a --server flag in a k3s unit, which overrides the address that homelab writes to a configuration file."""

import re
from collections.abc import Callable

from homelab.clients.ssh import checked
from homelab.clients.ssh.files import SudoRunner, get_text, replace_text
from homelab.clients.ssh.shell import Shell
from homelab.context import Context
from homelab.guest.system import systemd
from homelab.k3s_manager.cluster import k3s_config
from homelab.k3s_manager.service.units import list_files
from homelab.runtime.clock import Backoff, happens_within

VIRTUAL_IP_S = 90
"""How long an address may stay silent. After a rollback, kube-vip's pod has to start and win its election."""
PACE = Backoff(first_s=5, longest_s=15)


def read_server_url(shell: Shell, unit: str) -> str:
    """Return the URL in the unit's --server flag, or "" if it has none or takes it from a variable. Raises Failed."""
    url = str(k3s_config.merge_settings({}, systemd.read_unit(SudoRunner(shell), unit)).get("server", ""))
    return "" if "$" in url else url


def replace_dead_server(
    context: Context, shell: Shell, unit: str, url: str, reaches_cluster: Callable[[Shell, str], bool]
) -> None:
    """Write `url` into the unit's --server flag, unless the cluster answers at the present one. Raises Failed."""
    old_url = read_server_url(shell, unit)
    if not url or old_url in ("", url):
        return
    context.report.progress(f"checking whether the cluster answers at {old_url}")
    if happens_within(VIRTUAL_IP_S, lambda: reaches_cluster(shell, old_url), context.clock, PACE):
        return

    root = SudoRunner(shell)
    flag = re.compile(rf"((?:--server|-s)\W+){re.escape(old_url)}")
    for path in list_files(systemd.read_unit(root, unit)):
        text = get_text(shell, path) or ""
        if flag.search(text):
            replace_text(root, path, flag.sub(lambda match: match[1] + url, text))
            context.report.note(f"{shell.where}: {path} now names {url}, because {old_url} does not answer")
    error = checked.node_failed(f"{shell.where}: cannot reload systemd", "Run again.")
    checked.output(root, ["systemctl", "daemon-reload"], error, timeout_s=60)
