"""`homelab init [ADDRESS]`: inspects a Proxmox cluster, prompts for the remaining settings, and writes `.env`.

If `.env` already exists, it adds the nodes that have joined the cluster since.
"""

import argparse
import shlex
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from homelab import config
from homelab.cli.command_table import CREATE_CLUSTER
from homelab.cli.commands import doctor
from homelab.cli.commands.init import vm_layout
from homelab.cli.commands.init.add_nodes import CurrentEnvFile, add_new_nodes, load_current_env
from homelab.cli.commands.init.connection import FirstNodeConnector
from homelab.cli.commands.init.defaults import unique_vm_name_block, vm_names
from homelab.cli.commands.init.discovery import ClusterDiscovery
from homelab.cli.commands.init.k3s_settings import SettingsRecovery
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
from homelab.config.files import format_for_shell
from homelab.config.k3s_args import has_secret_flag
from homelab.config.parsers import BadValue
from homelab.context import lifecycle
from homelab.context.prompts import Prompter
from homelab.context.trust import TrustManager
from homelab.errors import CannotBegin, ConfigError, ExitCode, HomelabError, Interrupted, run_hint
from homelab.model.settings import Config, RequestByName, Via
from homelab.report import Report
from homelab.runtime.clock import Clock, format_date, handle_termination_signals
from homelab.runtime.invocation import command, use_env_file
from homelab.state import destroyed

DESCRIPTION = """\
Create a .env file for your Proxmox cluster, or add new Proxmox nodes to an
existing one.

ADDRESS is the address of any one Proxmox node. init discovers the other nodes,
their storages and networks, and a free address for each VM. It prompts for the
remaining settings and shows the file before writing it.

init logs in to the node over SSH as root and creates an API token. Without SSH
access, you can enter a token that you created yourself.

If .env already lists nodes, ADDRESS is optional. init shows the settings for
each new node and appends them after you confirm. It keeps a backup and does not
change the rest of the file. Without a terminal, it only prints the settings
unless you pass --yes. With --vms-per-node, it also adds VMs to the listed nodes
that have fewer.

After destroy, run init to recreate the API token and allow new VMs again."""
EPILOG = """\
init writes the file given by --env or HOMELAB_ENV. The default is .env in the
project directory if you start homelab with poetry run or from the project's
.venv, and ~/.config/homelab/.env otherwise.

Environment variables apply as they do for every command. Connection settings
(SSH_USER, SSH_PORT, SSH_KEY_PATH, SSH_KNOWN_HOSTS, PROXMOX_PORT,
PROXMOX_CA_BUNDLE, CLOUD_USER, VM_SSH_PORT) are also copied to the file.
API_TOKEN is used but not copied. K3S_EXISTING_NODE_IP sets the default for the
cluster to join.

exit codes:
  0    the file was written (even if doctor found problems), or is up to date
  1    the file was not written
  2    the command line, the environment or the existing file is invalid
  130  interrupted"""


@dataclass(frozen=True, slots=True)
class InitOptions:
    """The parsed command-line options."""

    address: str
    env_file: Path | None
    uses_defaults: bool
    is_example: bool
    vms_per_node: int | None = None


def add_arguments(parser: CommandParser) -> None:
    """Declare the help text and the arguments of the command."""
    parser.description = DESCRIPTION
    parser.epilog = EPILOG
    parser.formatter_class = argparse.RawDescriptionHelpFormatter
    parser.add_argument("address", nargs="?", default="", metavar="ADDRESS", help="address of any one Proxmox node")
    parser.add_argument("--env", type=parse_path, metavar="FILE", help="the file to write")
    parser.add_argument(
        "--vms-per-node", type=_parse_vm_count, metavar="N", help="divide each Proxmox node among N VMs (default: 1)"
    )
    parser.add_argument("--yes", action="store_true", help="accept all defaults without prompting")
    parser.add_argument("--example", action="store_true", help="print all settings with explanations, and exit")
    parser.add_argument("-v", "--verbose", action="store_true", help="show each request and command on stderr")


def _parse_vm_count(text: str) -> int:
    try:
        return vm_layout.parse_vm_count(text)
    except BadValue as error:
        raise argparse.ArgumentTypeError(f"expected {error.wanted}") from error


def run(args: argparse.Namespace, app: App) -> int:
    """Write or extend `.env`. Return one of the exit codes in EPILOG."""
    options = InitOptions(args.address, args.env, args.yes, args.example, args.vms_per_node)
    report = app.report
    clock = app.clock
    if options.is_example:
        report.say_verbatim(config.example().rstrip())
        return ExitCode.OK
    interrupt_message = "interrupted before anything was written"
    try:
        with handle_termination_signals():
            if existing := load_current_env(options.env_file):
                with report.details():
                    prompts = create_prompts(options, report)
                    names = add_new_nodes(existing, options.address, prompts, clock, options.vms_per_node or 1)
                interrupt_message = "interrupted"
                if clear_destroy_marker(existing.config):
                    run_doctor(existing.path, report, clock, existing.via)
                    report.say(describe_next_step(is_joining=existing.config.k3s.is_join_wanted, via=existing.via))
                else:
                    report_added_nodes(existing, names, report, clock)
                return ExitCode.OK
            with report.details():
                path, is_joining, has_managed_vms = write_first_file(options, report, clock)
            report.say(f"Wrote {format_for_shell(path)}.")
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
        count_option = ["--vms-per-node", str(options.vms_per_node)] if options.vms_per_node else []
        cure = run_hint("To accept all defaults, run:", command("init", address, *count_option, "--yes"))
        raise CannotBegin("init cannot prompt for settings", "there is no terminal", cure)
    base_config, environment = config.load_without_file()
    report.secrets = lifecycle.collect_secrets(base_config, report)
    identities = TrustManager(lifecycle.open_trust_store(report), None if options.uses_defaults else prompts.questions)
    prompts.explain(
        f"This creates {format_for_shell(path)} from your answers and from what it finds on your Proxmox nodes.",
        "Press Enter to accept the default in [brackets], or Ctrl-C to quit without writing anything.",
    )
    with lifecycle.create_ssh_pool(base_config, identities) as shells:
        first_node = FirstNodeConnector(prompts, base_config, shells, identities, clock).first_node(options.address)
        inventory = ClusterDiscovery(prompts, base_config, shells, first_node)
        nodes = inventory.nodes(first_node.members)
        if len(first_node.members) == 1:
            prompts.say(
                f"{nodes[0].name} is a standalone Proxmox node. To run VMs on more machines, join them to it "
                "before they have any VMs (Datacenter > Cluster), then run init again.\nAlternatively, "
                "create a separate .env for each machine, with the same k3s server:\n  "
                f"{command('--env FILE init ADDRESS')}"
            )
        pve = first_node.pve
        reserve_mib = base_config.policy.host_reserve_mib
        vm_count = options.vms_per_node or 1
        if len(first_node.members) == 1 and not options.vms_per_node:
            vm_count = vm_layout.ask_vm_count(prompts, pve, nodes[0], reserve_mib)
        vms = [vm for node in nodes for vm in vm_layout.divide_node(pve, node, vm_count, reserve_mib)]
        node_blocks = inventory.blocks(vms, ExistingNodes(base_config))
        managed_servers = "" if environment.get(SERVERS_KEY) else inventory.find_managed_servers(identities.store)
        servers = inventory.servers(nodes, environment.get(SERVERS_KEY, ""), managed_servers)
        is_name_at_risk = servers and len(first_node.members) == 1
        if name_block := unique_vm_name_block(nodes[0], pve.cluster_vms()) if is_name_at_risk else []:
            node_blocks = [*vm_layout.rename_vms(node_blocks, *vm_names(nodes[0])), name_block]
        names = {name for vm in vms for name in inventory.possible_vm_names(vm)}
        recovered = SettingsRecovery(pve, prompts).recover(names, servers.split(","))
        secrets = [setting for setting in recovered if has_secret_flag(setting.key, setting.value)]
        k3s_block = [*servers_block(servers), *(setting for setting in recovered if setting not in secrets)]
        blocks = [connection_block(environment), k3s_block, *node_blocks]
        file = NewEnvFile(
            prompts, path, format_date(clock.now()), blocks, only_in_environment(environment), secrets=secrets
        )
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
        report.say(f"Nothing to add: every node of your Proxmox cluster is already listed in {existing.place}.")
        report.say(f"To add a machine that is not in this Proxmox cluster, run:\n  {command('init ADDRESS')}")
        report.say(f"To create any missing VMs, run:\n  {existing.run_command_line}")
        return
    run_doctor(existing.path, report, clock, existing.via, names)
    vms = "VM" if len(names) == 1 else "VMs"
    pronoun = "it" if len(names) == 1 else "them"
    joining = f" and join {pronoun} to your k3s cluster" if existing.config.k3s.is_join_wanted else ""
    report.say(f"Next, create the new {vms}{joining}:\n  {existing.run_command_line}")


def run_doctor(path: Path | None, report: Report, clock: Clock, via: Via = Via.AUTO, nodes: Sequence[str] = ()) -> None:
    """Run doctor with the new file for `nodes`, or for all nodes if empty. Findings do not affect the exit code."""
    report.say("Checking the configuration (homelab doctor):")
    try:
        settings = config.with_request(config.load(path, via), RequestByName(tuple(nodes)))
        is_healthy = doctor.check(settings, via, report, clock, shows_next_step=False) == ExitCode.OK
    except ConfigError as error:
        report.refuse(error)
        is_healthy = False
    if not is_healthy:
        report.say(run_hint("Review these problems before you continue. To check again, run:", command("doctor")))


def describe_next_step(*, is_joining: bool, is_found: bool = False, via: Via = Via.AUTO) -> str:
    """Return a sentence that names the command to run next."""
    options = ("--via", "ssh") if via is Via.SSH else ()
    if is_found:
        return f"homelab already manages VMs on this cluster. Next, check their status:\n  {command('status')}"
    if is_joining:
        return f"Next, create the VMs and join them to your k3s cluster:\n  {command(*options)}"
    return f"Next, create the VMs and a new k3s cluster:\n  {command(CREATE_CLUSTER, *options)}"
