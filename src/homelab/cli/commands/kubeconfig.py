"""`python -m homelab.main kubeconfig`: fetches the administrator's kubeconfig of the k3s cluster."""

from __future__ import annotations

import argparse
import os
import shutil
import sys
from pathlib import Path
from typing import NamedTuple

from homelab import context
from homelab.cli.command_table import KUBECONFIG
from homelab.cli.common import App
from homelab.cli.options import STDOUT, TASK_EXIT_CODES, CommandParser, add_shared_options, read_request
from homelab.clients import kubeconfig
from homelab.config.files import as_typed, file_path, identity
from homelab.context import Context
from homelab.errors import ExitCode, HomelabError, NodeFailed
from homelab.k3s_manager import K3sManager
from homelab.k3s_manager.cluster.admin_kubeconfig import admin_access
from homelab.model.settings import Config, Via
from homelab.report import Report
from homelab.report.plan_messages import way_to_cluster
from homelab.runtime.clock import Clock
from homelab.runtime.invocation import command

FILE = "~/kubeconfig"
"""The default for --output. Other runs read it too, unless KUBECONFIG names another file."""
KUBECTL_FILE = "~/.kube/config"
"""What kubectl reads, unless KUBECONFIG names other files."""
KUBECTL_PAGE = "https://kubernetes.io/docs/tasks/tools/"


class Fetched(NamedTuple):
    """The kubeconfig at `path`. `command` names it; `next_line` is what makes kubectl work in the user's shell."""

    path: Path
    command: str
    next_line: str


def add_arguments(parser: CommandParser) -> None:
    """Declare the help text and the arguments of the command."""
    parser.description = (
        "Add the k3s cluster to ~/kubeconfig. If there is no ~/.kube/config, write that\n"
        "too, so that kubectl needs no option. One of your own is never changed."
    )
    parser.epilog = TASK_EXIT_CODES
    add_shared_options(parser, "--output", hidden=("--node",))


def run(args: argparse.Namespace, app: App) -> int:
    """Write the kubeconfig to the default files, or to the one that --output names."""
    with app.use_config(read_request(args)) as config:
        return _write_kubeconfig(config, app.via, app.report, app.clock, args.output)


def _write_kubeconfig(config: Config, via: Via, report: Report, clock: Clock, output: Path | None) -> int:
    """Write the kubeconfig and print a command that uses it; returns the exit code."""
    with context.opened(config, via, report, clock, is_dry_run=True) as opened:
        if not config.k3s.is_join_wanted:
            cure = way_to_cluster(K3sManager(opened).observe())
            raise NodeFailed("there is no k3s cluster to ask", "K3S_EXISTING_NODE_IP is not set", cure)
        if output == STDOUT:
            text, url = admin_access(opened, K3sManager(opened).servers)
            report.say_secret(kubeconfig.with_cluster_alone(text.reveal(), url).rstrip())
            return ExitCode.OK
        fetched = fetch(opened, output)
    if report.is_json:
        report.say_json({"exit_code": 0, "kubeconfig": str(fetched.path), "command": fetched.command})
    else:
        report.say(fetched.next_line)
    return ExitCode.OK


def fetch(context: Context, output: Path | None = None) -> Fetched:
    """Add the cluster to a kubeconfig file. Unless --output names that, let plain kubectl use the cluster too."""
    config = context.config
    report = context.report
    path = output or file_path(FILE)
    secret, url = admin_access(context, K3sManager(context).servers)
    text = secret.reveal()
    new = kubeconfig.add_context(path, text, url, config.k3s.kubeconfigs)
    report.progress(f"{path} leads to the k3s cluster at {url}, as the context {new.name}")
    option = "" if new.is_current else f" --context {new.name}"
    with_file = f"kubectl --kubeconfig {as_typed(path)}{option} get nodes"
    if output:
        next_line = with_file
    elif _lets_kubectl_in(context, text, url):
        next_line = "kubectl get nodes"
    else:
        choice = "" if new.is_current else f" && kubectl config use-context {new.name}"
        next_line = f"export KUBECONFIG={as_typed(path)}{choice} && kubectl get nodes"
    if not shutil.which("kubectl"):
        install = "brew install kubectl" if sys.platform == "darwin" else "sudo snap install kubectl --classic"
        report.note(f"kubectl is not installed here: {install}; or see {KUBECTL_PAGE}")
    return Fetched(path, with_file, next_line)


def fetch_or_warn(context: Context) -> str:
    """The command to type next: the one that uses the cluster, or after a warning the one that fetches again."""
    try:
        return fetch(context).next_line
    except HomelabError as error:
        context.report.problem(error.problem, "warning")
        return command(KUBECONFIG)


def default_file(config: Config) -> kubeconfig.DefaultFile:
    return kubeconfig.DefaultFile(file_path(KUBECTL_FILE), identity(config.file))


def _lets_kubectl_in(context: Context, text: str, url: str) -> bool:
    """Write kubectl's own file where that takes nothing from the user; does plain kubectl use the cluster then?"""
    default = default_file(context.config)
    report = context.report
    named = [Path(name) for name in os.environ.get("KUBECONFIG", "").split(os.pathsep) if name]
    try:
        if default.write(kubeconfig.with_cluster_alone(text, url), may_create=not named):
            report.progress(f"{KUBECTL_FILE} leads there too")
    except HomelabError as error:
        report.problem(error.problem, "warning")
        return False
    is_current = kubeconfig.is_current(named or [default.path], text, url)
    if not is_current:
        report.progress(f"your {'KUBECONFIG' if named else KUBECTL_FILE} does not lead there, and stays as it is")
    return is_current
