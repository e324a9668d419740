"""Turns the FILE argument of `restore` into a readable backup: resolves `latest`, and decrypts with --identity."""

import argparse
import shlex
import sys
import termios
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path

from homelab.cli.backup_list import load_backup_settings
from homelab.cli.common import App, can_prompt
from homelab.cli.options import parse_path
from homelab.errors import CannotBegin, join_hints, or_none, run_hint
from homelab.k3s_manager.backup import directory, encryption, identities, retention
from homelab.model.settings import Config
from homelab.runtime.invocation import command
from homelab.state.legacy import snapshots
from homelab.state.restore_progress import find_unfinished_backup
from homelab.state.trust_store import ClusterStore

LATEST = Path("latest")


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--identity",
        action="append",
        default=[],
        type=parse_path,
        metavar="FILE",
        help="decrypt the backup with this age or SSH private key (repeatable)",
    )


def identity_options(identity_files: Sequence[Path]) -> list[str]:
    """Return the --identity options for a command that resumes this one."""
    return [f"--identity {shlex.quote(str(path.absolute()))}" for path in identity_files]


def find_backup(file: Path | None, app: App) -> Path:
    """Return the backup for a restore of a lost cluster. Raises CannotBegin."""
    if file is None:
        cure = join_hints(
            run_hint("To list the backups, run:", command("backup --list")),
            run_hint("To restore the newest one, run:", command("restore latest")),
        )
        raise CannotBegin("cannot restore the cluster", "no backup FILE was given", cure)
    if snapshots.parse_name(file):
        cure = run_hint("To roll back to it, run:", command("restore --rollback", shlex.quote(str(file))))
        raise CannotBegin(f"{file} is not a backup", "it is an etcd snapshot that an earlier `upgrade` saved", cure)
    return find_latest(load_backup_settings(app), app, partial(_read_series_id, app)) if file == LATEST else file


def find_latest(settings: Config, app: App, read_series_id: Callable[[], str]) -> Path:
    """Return the newest backup. Call `read_series_id` only if there are several clusters. Raises HomelabError."""
    directory.prepare(settings, is_dry_run=True)  # an older backup in the default directory must not be chosen
    backups = retention.list_all_backups(settings, app.report.warn)
    backups = [backup for backup in backups if backup.made_at <= app.clock.now()]
    if not backups:
        why = f"{directory.locate(settings)} has no backups"
        raise CannotBegin("cannot find the latest backup", why, "Set BACKUP_DIR, or give the path of a backup.")
    if len({backup.home for backup in backups}) > 1:
        series_id = or_none(read_series_id)
        backups = [backup for backup in backups if backup.home == series_id]
    if not backups:
        why = "there are backups of several clusters, and it is unknown which of them belongs to this .env"
        cure = run_hint("Give the path of a backup. To list them, run:", command("backup --list"))
        raise CannotBegin("cannot find the latest backup", why, cure)
    app.report.say(f"The latest backup is {backups[-1].path}")
    return backups[-1].path


def _read_series_id(app: App) -> str:
    """Return the ID in the file names of this cluster's backups, or "" if this machine does not know the cluster."""
    with app.open_context(is_dry_run=True) as context:
        if unfinished := retention.parse_name(Path(find_unfinished_backup(context.journal))):
            return unfinished.home
        cluster = ClusterStore(context.folder).load()
        return retention.series_of(context, cluster).home if cluster else ""


@contextmanager
def decrypted(path: Path, identity_files: Sequence[Path], app: App) -> Iterator[Path]:
    """Yield a path that opens as the plain backup, whether or not the file is encrypted. Raises CannotBegin."""
    if not encryption.is_encrypted(path):
        yield path
        return
    if not identity_files:
        cure = "Add --identity FILE with the private key for one of the BACKUP_RECIPIENTS, such as ~/.ssh/id_ed25519."
        raise CannotBegin(f"cannot decrypt {path}", "the backup is encrypted, and no private key was given", cure)
    keys = [key for file in identity_files for key in identities.load(file, partial(_ask_passphrase, app, file))]
    with encryption.decrypted(path, keys) as readable:
        yield readable


def _ask_passphrase(app: App, file: Path) -> str:
    if not can_prompt(app.ask):
        why = "it is protected by a passphrase, and there is no terminal to ask for it"
        raise CannotBegin(f"cannot use the private key {file}", why, "Run the command in a terminal.")
    with app.report.hide_steps():
        return (app.ask or _read_without_echo)(f"Passphrase for {file}: ")


def _read_without_echo(prompt: str) -> str:
    """Read a line from the terminal on stdin. Unlike getpass, this keeps input that was typed or pasted early."""
    original = termios.tcgetattr(sys.stdin)
    silent = [*original[:3], original[3] & ~termios.ECHO, *original[4:]]
    termios.tcsetattr(sys.stdin, termios.TCSANOW, silent)
    try:
        sys.stderr.write(prompt)
        sys.stderr.flush()
        return sys.stdin.readline().removesuffix("\n")
    finally:
        termios.tcsetattr(sys.stdin, termios.TCSANOW, original)
        sys.stderr.write("\n")
