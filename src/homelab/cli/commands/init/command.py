"""`homelab init [ADDRESS]`: inspects a Proxmox cluster, prompts for the remaining settings, and writes `.env`.

If `.env` already exists, it adds the nodes that have joined the cluster since.
"""

from __future__ import annotations

import argparse
import shlex
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from homelab import config
from homelab.cli.command_table import CREATE_CLUSTER
from homelab.cli.commands import doctor
from homelab.cli.commands.init.add_nodes import CurrentEnvFile, add_new_nodes, load_current_env
from homelab.cli.commands.init.connection import FirstNodeConnector
from homelab.cli.commands.init.defaults import unique_vm_name_block
from homelab.cli.commands.init.discovery import ClusterDiscovery
from homelab.cli.commands.init.node_keys import ExistingNodes
from homelab.cli.commands.init.prompts import Declined, Prompts
from homelab.cli.commands.init.write_env import (
    SERVERS_KEY,
    NewEnvFile,
    connection_block,
    only_in_environment,
    servers_block,
)
from homelab.cli.common import App
from homelab.cli.options import CommandParser, parse_path
from homelab.context import lifecycle
from homelab.context.trust import Prompter, TrustManager
from homelab.errors import CannotBegin, ConfigError, ExitCode, HomelabError, Interrupted
from homelab.model.settings import Config, RequestByName, Via
from homelab.report import Report
from homelab.runtime.clock import Clock, format_date, handle_termination_signals
from homelab.runtime.invocation import command, use_env_file
from homelab.state import destroyed

DESCRIPTION = """\
Write the first .env, for a home with Proxmox and nothing else yet; or add new
nodes of the Proxmox cluster to the .env that is there.

ADDRESS is that of one Proxmox node. The other nodes of its cluster, their
storages and networks are found out, and so is a free address for each VM. The
rest is asked; each question has its default in brackets. The file is shown
before it is written.

It needs SSH as root to the node, by which it makes an API token too; or else a
token that you make yourself.

If there is an .env with nodes, no ADDRESS is needed: the lines for each node
that is new in the cluster are shown, and added at the end of the file if you
agree. The rest of the file stays as it is, and a copy is kept beside it.
Without a terminal the lines are only shown, unless --yes is given. After
destroy, it makes the API token again, and lets runs make VMs."""
EPILOG = """\
Where the file is written: to the FILE of --env or of the variable HOMELAB_ENV;
else, in a clone of the project, to its own folder, and otherwise to
~/.config/homelab/.env.

Settings in the environment count here as in every command. Those by which
machines are reached (SSH_USER, SSH_PORT, SSH_KEY_PATH, SSH_KNOWN_HOSTS,
PROXMOX_PORT, PROXMOX_CA_BUNDLE, CLOUD_USER, VM_SSH_PORT) are written to the
file too. An API_TOKEN there is used, and not written. K3S_EXISTING_NODE_IP is
the default for the cluster to join.

exit codes: 0 the file is written, whatever is still amiss with the nodes, or
has every node already; 1 it is not written; 2 the command line, the environment
or the file that is there is wrong; 130 interrupted"""


@dataclass(frozen=True, slots=True)
class InitOptions:
    """The parsed command-line options."""

    address: str
    env_file: Path | None
    uses_defaults: bool
    is_example: bool


def add_arguments(parser: CommandParser) -> None:
    """Declare the help text and the arguments of the command."""
    parser.description = DESCRIPTION
    parser.epilog = EPILOG
    parser.formatter_class = argparse.RawDescriptionHelpFormatter
    parser.add_argument("address", nargs="?", default="", metavar="ADDRESS", help="of one Proxmox node")
    parser.add_argument("--env", type=parse_path, metavar="FILE", help="the file to write")
    parser.add_argument("--yes", action="store_true", help="take every default, and ask nothing")
    parser.add_argument("--example", action="store_true", help="only show every setting, each with its explanation")
    parser.add_argument("-v", "--verbose", action="store_true", help="show each request and command on stderr")


def run(args: argparse.Namespace, app: App) -> int:
    """Write or extend `.env`. Return one of the exit codes in EPILOG."""
    options = InitOptions(args.address, args.env, args.yes, args.example)
    report = app.report
    clock = app.clock
    if options.is_example:
        report.say(config.example().rstrip())
        return ExitCode.OK
    interrupt_message = "interrupted: nothing was written"
    try:
        with handle_termination_signals():
            if existing := load_current_env(options.env_file):
                with report.details():
                    names = add_new_nodes(existing, options.address, create_prompts(options, report), clock)
                interrupt_message = "interrupted"
                if clear_destroy_marker(existing.config):
                    run_doctor(existing.path, report, clock, existing.via)
                    report.say(describe_next_step(is_joining=existing.config.k3s.is_join_wanted, via=existing.via))
                else:
                    report_added_nodes(existing, names, report, clock)
                return ExitCode.OK
            with report.details():
                path, is_joining, has_managed_vms = write_first_file(options, report, clock)
            report.say(f"{path} is written.")
            with suppress(ConfigError):  # doctor reports it
                clear_destroy_marker(config.load(path, Via.AUTO))
            interrupt_message = "interrupted"
            if report.result.is_interrupted:
                return ExitCode.INTERRUPTED
            with use_env_file(None if config.is_default_file(path) else path):
                run_doctor(path, report, clock)
                report.say(describe_next_step(is_joining=is_joining, is_found=has_managed_vms))
            return ExitCode.OK
    except ConfigError as error:
        for problem in error.problems:
            report.problem(problem)
        return ExitCode.CONFIGURATION
    except (KeyboardInterrupt, Interrupted):
        report.progress("")
        report.warn(interrupt_message)
        return ExitCode.INTERRUPTED
    except Declined as error:
        report.progress(error.what)
        return ExitCode.FAILED
    except HomelabError as error:
        return report.abort(error)


def write_first_file(options: InitOptions, report: Report, clock: Clock) -> tuple[Path, bool, bool]:
    """Inspect the cluster, prompt for settings, and write `.env` after confirmation.

    Return its path, whether the VMs will join an existing k3s cluster, and whether homelab has created VMs before.
    """
    path = config.choose_new_env_path(options.env_file)
    prompts = create_prompts(options, report)
    if not prompts.can_answer:
        address = shlex.quote(options.address) if options.address else "ADDRESS"
        cure = f"to take every default: {command('init', address, '--yes')}"
        raise CannotBegin("init cannot ask its questions", "there is no terminal", cure)
    base_config, environment = config.load_without_file()
    report.secrets = lifecycle.collect_secrets(base_config, report)
    identities = TrustManager(lifecycle.open_trust_store(report), None if options.uses_defaults else prompts.questions)
    prompts.explain(
        f"This writes {path}, from your answers and what it finds on your Proxmox nodes.",
        "Enter accepts the default in [brackets]. Ctrl-C stops, and nothing is written.",
    )
    with lifecycle.create_ssh_pool(base_config, identities) as shells:
        first_node = FirstNodeConnector(prompts, base_config, shells, identities, clock).first_node(options.address)
        inventory = ClusterDiscovery(prompts, base_config, shells, first_node)
        nodes = inventory.nodes(first_node.members)
        if len(first_node.members) == 1:
            prompts.say(
                f"  {nodes[0].name} is in no Proxmox cluster with others. To have VMs on further machines,\n"
                "  join them to it (Datacenter, Cluster), which Proxmox allows until they have VMs, and run\n"
                "  init again; or give each an .env of its own, with the same k3s server:\n"
                f"  {command('--env FILE init ADDRESS')}"
            )
        node_blocks = inventory.blocks(nodes, ExistingNodes(base_config))
        managed_servers = "" if environment.get(SERVERS_KEY) else inventory.find_managed_servers(identities.store)
        servers = inventory.servers(nodes, environment.get(SERVERS_KEY, ""), managed_servers)
        blocks = [
            connection_block(environment),
            servers_block(servers),
            *node_blocks,
            unique_vm_name_block(nodes[0], first_node.pve.cluster_vms())
            if servers and len(first_node.members) == 1
            else [],
        ]
        file = NewEnvFile(prompts, path, format_date(clock.now()), blocks, only_in_environment(environment))
        file.confirm_and_write(first_node, base_config)
    return path, bool(servers), bool(servers and managed_servers)


def clear_destroy_marker(settings: Config) -> bool:
    """Clear the marker that `destroy` left, so that runs create VMs again. Return whether there was one."""
    state_dir = lifecycle.locate_state_dir(settings)
    if not destroyed.has_marker(state_dir):
        return False
    destroyed.remove_marker(state_dir)
    return True


def create_prompts(options: InitOptions, report: Report) -> Prompts:
    return Prompts(Prompter(report), options.uses_defaults)


def report_added_nodes(existing: CurrentEnvFile, names: Sequence[str], report: Report, clock: Clock) -> None:
    """Print doctor's findings for the added nodes, and the command to run next."""
    if not names:
        report.say(f"Nothing to add: {existing.place} has every node of your Proxmox cluster, or leaves it out.")
        report.say(f"For a machine that is in no cluster with them:\n  {command('init ADDRESS')}")
        report.say(f"To make their VMs:\n  {existing.run_command_line}")
        return
    run_doctor(existing.path, report, clock, existing.via, names)
    vms = "VM" if len(names) == 1 else "VMs"
    verb_ending = "s" if len(names) == 1 else ""
    joining = f", which join{verb_ending} your k3s cluster" if existing.config.k3s.is_join_wanted else ""
    report.say(f"Next, this makes the new {vms}{joining}:\n  {existing.run_command_line}")


def run_doctor(path: Path | None, report: Report, clock: Clock, via: Via = Via.AUTO, nodes: Sequence[str] = ()) -> None:
    """Run doctor with the new file for `nodes`, or for all nodes if empty. Findings do not affect the exit code."""
    report.say("This is what doctor finds with it:")
    try:
        doctor.check(config.with_request(config.load(path, via), RequestByName(tuple(nodes))), via, report, clock)
    except ConfigError as error:
        report.refuse(error)


def describe_next_step(*, is_joining: bool, is_found: bool = False, via: Via = Via.AUTO) -> str:
    """Return a sentence that names the command to run next."""
    options = ("--via", "ssh") if via is Via.SSH else ()
    if is_found:
        return f"homelab has VMs here already. Next, this shows them and what a run would do:\n  {command('status')}"
    if is_joining:
        return f"Next, this makes the VMs, which join your k3s cluster:\n  {command(*options)}"
    return f"Next, this makes the VMs and a k3s cluster on them:\n  {command(CREATE_CLUSTER, *options)}"
