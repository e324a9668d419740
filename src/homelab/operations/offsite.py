"""Makes this installation the repository's only writer, and ends that. Neither deletes a copy."""

import shlex
from collections.abc import Mapping
from itertools import product

import pyrage

from homelab.clients.proxmox.offsite_repository import format_removal
from homelab.config import writer
from homelab.context import Context
from homelab.errors import Failed, Problem, run_hint
from homelab.k3s_manager.backup.retention import cluster_id_of
from homelab.model import KnownCluster
from homelab.model.settings import OffsiteConfig
from homelab.runtime import activity
from homelab.runtime.invocation import cite_help
from homelab.state.records import offsite as records
from homelab.state.vm_notes import format_time
from homelab.volume_backups.offsite import access


def claim(context: Context, settings: OffsiteConfig, cluster: KnownCluster, *, is_new: bool = False) -> None:
    """Leave a claim in the repository, with a new key for encrypted backups of the state. Raises Failed."""
    activity.mark_change()
    key = pyrage.x25519.Identity.generate()
    with context.report.at_work(text="writing to the repository"):
        access.open_repository(context, settings=settings).claim(
            cluster_id_of(cluster), private_key=str(key), public_key=str(key.to_public()), is_new=is_new
        )


def prepare_other_hosts(context: Context, settings: OffsiteConfig) -> None:
    """Give the other hosts restic, so that `status` can name a copy when the sender is dead. A failure is a warning."""
    for host in sorted(set(context.online_hosts) - {access.find_sender(context)}):
        try:
            with context.report.at_work(text=f"trying the repository on {host}"):
                access.open_repository(context, host, settings).read_contents()
        except Failed as error:
            context.report.warn(Problem(f"{host} could not restore from the off-site copy", error.why, error.cure))


def leave(context: Context, *, keep: str | None = None) -> None:
    """Stop the uploads to the current and all former repositories, and delete their secrets and caches from the hosts.

    `keep` is an address that stays in use. A failure is a warning, and the next call tries again.
    """
    known = (context.config.offsite.address, *records.list_leaving(context.journal))
    leaving = {OffsiteConfig(address) for address in known if address and address != keep}
    has_failed = False
    for settings, host in product(leaving, context.online_hosts):
        try:
            access.open_repository(context, host, settings).remove_from_host()
        except Failed as error:
            cure = run_hint(f"To delete it, run on {host}:", shlex.join(format_removal(settings)))
            context.report.warn(Problem(f"{host} may still have the off-site passphrase", str(error), cure))
            has_failed = True
    if not has_failed:
        records.record_all_left(context.journal)


def describe_kept_copies(settings: OffsiteConfig) -> str:
    guide = cite_help("Turn the off-site copy off, or delete it")
    return f"The off-site copies stay at {settings.address}. To delete them, see {guide}." if settings.address else ""


def write_keys(context: Context, values: Mapping[str, str]) -> None:
    """Set these keys in `.env`, even if the environment has them, which the schedule never gets. Raises Failed."""
    file = context.config.file
    assert file is not None  # a schedule on another machine needs one
    quoted = {key: writer.quote_value(text) for key, text in values.items()}
    try:
        writer.set_keys(file, quoted, format_time(context.clock.now()).replace(":", "-"))
    except (OSError, UnicodeDecodeError) as error:
        raise Failed(f"cannot write {file}", str(error), "Once that is solved, run the same command again.") from error
