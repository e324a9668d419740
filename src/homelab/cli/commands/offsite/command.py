"""`homelab offsite`: lets the schedule send the nightly backups to a restic repository, or shows what it has."""

import argparse

from homelab.cli import remote_schedule
from homelab.cli.commands.offsite import credentials, listing
from homelab.cli.commands.offsite.credentials import NOT_BEGUN
from homelab.cli.common import App
from homelab.cli.options import CommandParser, add_connection_options
from homelab.clients.proxmox.offsite_repository import NoRepository, WrongPassphrase
from homelab.context import Context
from homelab.context.prompts import Prompter, Question, WithoutTerminal
from homelab.errors import CannotBegin, ExitCode, Failed, Problem, run_hint
from homelab.health_checker import VMHealthChecker
from homelab.k3s_manager import K3sManager
from homelab.k3s_manager.backup.retention import cluster_id_of
from homelab.model import KnownCluster
from homelab.model.offsite import Contents
from homelab.model.settings import OffsiteConfig
from homelab.model.sizes import format_bytes
from homelab.operations import offsite
from homelab.report import Report
from homelab.runtime.durations import format_rough_duration
from homelab.runtime.invocation import command, version
from homelab.state.records import offsite as records
from homelab.state.trust_store import ClusterStore
from homelab.volume_backups import need, planner
from homelab.volume_backups.archive_reader import ArchiveReader
from homelab.volume_backups.data_reader import DataReader
from homelab.volume_backups.offsite import access

NAME = "offsite"
USUAL_MBIT = 20


def add_arguments(parser: CommandParser) -> None:
    """Declare the help text and the arguments of the command."""
    parser.description = (
        "Send the nightly backups, encrypted, to a restic repository outside your home. It asks for the login and the "
        "passphrase, unless OFFSITE_LOGIN and OFFSITE_PASSPHRASE are set. Without ADDRESS, show the copies."
    )
    either = parser.add_mutually_exclusive_group()
    address_help = "s3:https://SERVER/BUCKET or rest:https://SERVER/NAME"
    either.add_argument("address", nargs="?", metavar="ADDRESS", help=address_help)
    either.add_argument("--off", action="store_true", help="stop sending, and delete no copy")
    parser.add_argument("--yes", action="store_true", help="do not ask for confirmation")
    add_connection_options(parser)


def run(args: argparse.Namespace, app: App) -> int:
    """Turn the copy on or off, and tell the schedule."""
    if args.address is not None:
        return _turn_on(app, credentials.read_address(args.address), assume_yes=args.yes)

    with app.open_context(is_dry_run=not args.off) as context:
        leaving = records.list_leaving(context.journal) if args.off else []
        address = context.config.offsite.address or next(iter(leaving), None)
        if not address:
            app.report.say(run_hint("Nothing is sent off-site. To turn that on, run:", command(NAME, "ADDRESS")))
            return ExitCode.OK
        if not args.off:
            _show(context, address)
            return ExitCode.OK

        records.record_leaving(context.journal, address)
        # The passphrase stays in `.env`, which may have its only copy.
        offsite.write_keys(context, {"OFFSITE": "", "OFFSITE_LOGIN": ""})

    if _tell_schedule(app) != ExitCode.OK:
        app.report.say(run_hint("The schedule still sends. Once it can be reached, run:", command(NAME, "--off")))
        return ExitCode.FAILED
    app.report.say(f"Nothing more is sent off-site. {offsite.describe_kept_copies(OffsiteConfig(address))}")
    return ExitCode.OK


def _show(context: Context, address: str) -> None:
    with context.report.at_work(text="reading the repository"):
        contents = access.read_contents(context)
    listing.show(context.report, contents, context.clock.now())
    _print_restore_command(context.report, address)


def _turn_on(app: App, address: str, *, assume_yes: bool) -> int:
    prompter = Prompter(app.report)
    with app.open_context() as context:
        _require_schedule(context)
        cluster, amount = _observe(context)
        known = context.config.offsite
        settings = known._replace(address=address, login=credentials.read_login(address, known, prompter))
        settings, contents = _try_repository(context, settings, prompter)

        question = _choose_question(contents, cluster, address)
        if question:
            app.report.say(amount)
            if not (assume_yes or prompter.confirm(question)):
                raise CannotBegin(NOT_BEGUN, "you have declined")
        if settings.passphrase is None:
            settings = settings._replace(passphrase=credentials.hand_over_passphrase(prompter))

        context.require_quorum()
        if question:
            offsite.claim(context, settings, cluster, is_new=contents is None)
        if known.address and known.address != address:
            records.record_leaving(context.journal, known.address)
        offsite.write_keys(context, _format_keys(settings))
        offsite.prepare_other_hosts(context, settings)

    code = _tell_schedule(app)
    if code == ExitCode.OK:
        app.report.say(f"The schedule sends each nightly backup to {address}.")
    _print_restore_command(app.report, address)
    return code


def _require_schedule(context: Context) -> None:
    """Raise CannotBegin unless a schedule of this version runs on a host, and takes backups of the cluster's state."""
    config = context.config
    if not access.find_sender(context):
        cure = run_hint("First run:", command("schedule --on", config.nodes[0].home))
        raise CannotBegin(NOT_BEGUN, "only a schedule on a Proxmox host can send the backups", cure)
    if not (config.backup.is_scheduled or config.schedule.backup_dir):
        raise CannotBegin(NOT_BEGUN, "a restore needs the daily backup of the cluster", "Remove BACKUP_DIR=off.")

    state = remote_schedule.inspect(config, context.report, context.clock)
    cure = run_hint("First run:", command("schedule"))
    if isinstance(state, Problem):
        raise CannotBegin(NOT_BEGUN, f"the schedule cannot be asked: {state}", state.cure or cure)
    if not (state and state.is_scheduled and state.version == version()):
        raise CannotBegin(NOT_BEGUN, "the schedule does not run this version of homelab", cure)


def _observe(context: Context) -> tuple[KnownCluster, str]:
    """Return the cluster, and the sentence on how much the first upload sends. Raises Failed."""
    k3s = K3sManager(context)
    facts = VMHealthChecker(context, k3s).observe()
    if facts.k3s.is_known:
        k3s.remember_cluster()
    cluster = ClusterStore(context.state_dir).load()
    if cluster is None or not facts.k3s.is_known:
        raise Failed(NOT_BEGUN, "k3s does not answer", run_hint("To see why, run:", command("status")))

    data = DataReader(ArchiveReader(context), k3s, facts)
    saved = [node for node in facts.nodes if node.vm and not planner.find_opt_out(context.config, node.config)]
    size_bytes = sum(data.estimate_bytes(node.found) for node in saved if need.has_data(data, node))
    if not size_bytes:
        return cluster, "No VM has volumes to back up yet, so the first night sends only the cluster's state."
    mbit = context.config.offsite.mbit or USUAL_MBIT
    duration = format_rough_duration(size_bytes * 8 / (mbit * 1_000_000))
    return cluster, f"The first night sends up to {format_bytes(size_bytes)}, which takes {duration} at {mbit} Mbit/s."


def _try_repository(
    context: Context, settings: OffsiteConfig, prompter: Prompter
) -> tuple[OffsiteConfig, Contents | None]:
    """Return the settings that open the repository, and what it has, or None if it does not exist. Raises Failed."""

    def read(tried: OffsiteConfig) -> Contents:
        with context.report.at_work(text="trying the repository"):
            return access.open_repository(context, settings=tried).read_contents()

    try:  # restic needs some passphrase, even to say that there is no repository
        return settings, read(settings._replace(passphrase=settings.passphrase or credentials.make_passphrase()))
    except NoRepository:
        return settings, None
    except WrongPassphrase:
        if settings.passphrase and not prompter.can_confirm:
            raise
    settings = settings._replace(passphrase=credentials.ask_passphrase(prompter))
    return settings, read(settings)


def _choose_question(contents: Contents | None, cluster: KnownCluster, address: str) -> Question | None:
    """Return what the owner has to confirm, or None if this installation sends there already. Raises CannotBegin."""
    if contents is None:
        return Question(f"Create a repository at {address}?", WithoutTerminal.PROCEED)
    if not contents.claims:
        return Question("That repository has no backups from homelab yet. Add them?", WithoutTerminal.PROCEED)
    if contents.claims[-1].cluster_id != cluster_id_of(cluster):
        cure = f"Give each cluster an address of its own, such as {address}-2."
        raise CannotBegin(NOT_BEGUN, "that repository has the backups of another cluster", cure)
    if contents.is_claimed_elsewhere:
        return Question("Another Proxmox installation has sent this cluster there, and would stop. Take it over?")
    return None


def _format_keys(settings: OffsiteConfig) -> dict[str, str]:
    secrets = {"OFFSITE_PASSPHRASE": settings.passphrase, "OFFSITE_LOGIN": settings.login}
    return {"OFFSITE": str(settings.address)} | {key: one.reveal() if one else "" for key, one in secrets.items()}


def _tell_schedule(app: App) -> int:
    """Send the new settings. Only then leave former repositories, or the schedule would bring their secrets back."""
    if remote_schedule.exchange_now(NAME, app.env_file, app.via, app.report, app.clock, is_after=True):
        return ExitCode.FAILED

    with app.open_context() as context:
        offsite.leave(context, keep=context.config.offsite.address)
    return ExitCode.OK


def _print_restore_command(report: Report, address: str) -> None:
    text = "Keep the passphrase, the login and this command outside your home. After a fire, install Proxmox, and run:"
    report.say_cure(run_hint(text, f"homelab restore {address} HOST"), indent="")
