"""`homelab kubeconfig`: fetches the admin kubeconfig of the k3s cluster."""

import argparse

from homelab.cli.common import App
from homelab.cli.options import STDOUT, TASK_EXIT_CODES, CommandParser, add_shared_options, read_request
from homelab.clients import kubeconfig
from homelab.errors import ExitCode, NodeFailed
from homelab.k3s_manager import K3sManager
from homelab.k3s_manager.cluster.admin_kubeconfig import fetch_admin_access
from homelab.operations.kubeconfig import explaining_server_fault, fetch
from homelab.report.plan_messages import configure_cluster_cure
from homelab.vm_manager.resumption import explaining_outage


def add_arguments(parser: CommandParser) -> None:
    """Declare the help text and the arguments of the command."""
    parser.description = (
        "Add the k3s cluster to ~/kubeconfig. If ~/.kube/config does not exist, create\n"
        "it too, so that kubectl works without options. The credentials last for a year.\n"
        "This command renews them in every file to which homelab has added the cluster,\n"
        "and keeps your other entries."
    )
    parser.epilog = TASK_EXIT_CODES
    add_shared_options(parser, "--output", hidden=("--node",))


def run(args: argparse.Namespace, app: App) -> int:
    """Write the kubeconfig to the default files or the one that --output names, and print a command that uses it."""
    report = app.report
    with app.open_context(read_request(args), is_dry_run=True) as opened, explaining_outage(opened):
        if not opened.config.k3s.is_join_wanted:
            cure = configure_cluster_cure(K3sManager(opened).observe())
            raise NodeFailed("cannot fetch a kubeconfig", "K3S_EXISTING_NODE_IP is not set", cure)

        with explaining_server_fault(opened):
            if args.output == STDOUT:
                text, url = fetch_admin_access(opened, K3sManager(opened).servers)
                report.say_secret(kubeconfig.render_standalone(text.reveal(), url).rstrip())
                return ExitCode.OK
            fetched = fetch(opened, args.output)

    if report.is_json:
        report.say_json({"exit_code": 0, "kubeconfig": str(fetched.path), "command": fetched.command})
    else:
        report.say_verbatim(fetched.next_line)
    return ExitCode.OK
