"""`homelab backup`: saves the k3s cluster in one file on this machine. Scheduled runs do the same once a day."""

from __future__ import annotations

import argparse
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import NamedTuple

from homelab.cli import backup_status
from homelab.cli.common import App
from homelab.cli.options import CommandParser, add_usual_options
from homelab.config import files
from homelab.context import Context
from homelab.errors import ExitCode, HomelabError, Interrupted, NodeFailed
from homelab.k3s_manager import K3sManager
from homelab.k3s_manager.backup import directory, retention
from homelab.k3s_manager.backup.create import Taking
from homelab.k3s_manager.backup.manifest import Backup, Volume, volume_to_json
from homelab.k3s_manager.cluster import k3s_config
from homelab.main import Managers
from homelab.model import K3sFacts, KnownCluster, KnownServer, Outcome, Plan, Status, Verdict, VmFacts
from homelab.model.settings import Request
from homelab.model.sizes import UNITS
from homelab.planning.data_disk import is_restored
from homelab.report.redact import redacted
from homelab.runtime.clock import duration
from homelab.runtime.invocation import command
from homelab.runtime.thread_pool import Workers
from homelab.state.trust_store import ClusterMemory
from homelab.state.vm_notes import stamp
from homelab.vm_manager.rebuild import os_changes

FAILED = "backup-failed"
"""An event in the journal."""
AGAIN_AFTER_S = 4 * 3600
PROXMOX_MACS = "BC:24:11:"
"""How the MAC addresses begin that Proxmox VE gives to guests, since 8.1."""


class Made(NamedTuple):
    """A new backup. `gaps` could not be read; `deleted` are older files; `vms` are those of `.env`."""

    path: Path
    backup: Backup
    gaps: Sequence[str]
    deleted: Sequence[Path]
    vms: Sequence[VmFacts]


def make(context: Context, k3s: K3sManager) -> Made:
    """Take a backup, then delete old ones; a dry run only reads. Raises HomelabError."""
    facts = Managers.create(context, k3s).health.observe()
    if facts.k3s.problem:
        raise HomelabError(*facts.k3s.problem)
    if not facts.k3s.is_wanted or k3s.cluster is None:
        raise NodeFailed("there is no k3s cluster to save", "K3S_EXISTING_NODE_IP is not set", "set it to a server")
    taking = Taking(context, facts, k3s.cluster)
    with context.report.at_work(text="making a backup"):
        path, backup = taking.take()
    return Made(
        path, backup, taking.gaps, taking.prune(backup.manifest.made_at), [node.vm for node in facts.nodes if node.vm]
    )


# --- by hand ----------------------------------------------------------------------------------------------------------


def add_arguments(parser: CommandParser) -> None:
    """Declare the help text and the arguments of the command."""
    parser.description = (
        "Save the k3s cluster in one file in BACKUP_DIR: its database, token and settings, and what made "
        f"the VMs, but not the data of volumes. Backups of {retention.KEPT_DAYS} days and "
        f"{retention.KEPT_WEEKS} weeks are "
        "kept. Scheduled runs make one a day."
    )
    parser.epilog = "exit codes: 0 done, 1 failed, 2 wrong usage or .env, 4 another run is going on, 130 interrupted"
    parser.add_argument("--dry-run", action="store_true", help="show what would be in it, and change nothing")
    parser.add_argument("--json", action="store_true", help="write the result to stdout as JSON")
    add_usual_options(parser)


def run(args: argparse.Namespace, app: App) -> int:
    """Make a backup, or with --dry-run only say what would be in it."""
    with app.open_context(is_dry_run=args.dry_run) as context:
        return _make_and_tell(context)


def _make_and_tell(context: Context) -> int:
    report = context.report
    k3s = K3sManager(context)
    made = make(context, k3s)
    local_files = _describe_local_files(context, k3s, made.vms)
    saved = backup_status.read(context, made.vms)
    if_open = files.warning_if_shared(str(made.path), made.path)  # as on a share without owners
    for warning in (*if_open, *warnings_of_place(context, made.path.parent, made.vms)):
        report.warn(warning)
    if report.is_json:
        report.say_json({**_as_json(context, made, saved), "os_changes": local_files})
        return ExitCode.OK
    for line in _lines(made, is_dry_run=context.is_dry_run):
        report.say(line)
    for name, description in local_files.items():
        report.say(f"Not in it: your changes on the OS disk of {name}: {description}")
    if saved:
        report.say(f"Proxmox last saved the VMs, with their volumes: {backup_status.ages(saved, context.clock.now())}")
    return ExitCode.OK


def _describe_local_files(context: Context, k3s: K3sManager, vms: Sequence[VmFacts]) -> dict[str, str]:
    """Return a description for each VM that has, or may have, files of the user on its OS disk."""
    with Workers() as pool:
        descriptions = list(pool.map(partial(os_changes.describe_local_files, context, k3s), vms))
    return {vm.config.name: text for vm, text in zip(vms, descriptions, strict=True) if text}


def _lines(made: Made, *, is_dry_run: bool) -> Iterator[str]:
    manifest = made.backup.manifest
    vms = sum(member.vm is not None for member in manifest.members)
    yield f"Would save: {made.path}" if is_dry_run else f"Saved and checked, to be kept secret: {made.path}"
    yield (
        f"In it: {'etcd' if manifest.has_etcd else 'SQLite'} and the token of k3s {manifest.k3s_release}, the settings "
        f"of {_count(len(made.backup.servers), 'server')} and {_count(vms, 'VM')}"
    )
    if made.deleted:
        yield f"{'Would delete' if is_dry_run else 'Deleted'} {_count(len(made.deleted), 'older backup')}"
    yield from (f"Not in it: {gap}" for gap in made.gaps)
    if not manifest.volumes:
        yield "Not in it: the data of volumes; the cluster has none now"
        return
    yield f"Not in it: the data of {_count(len(manifest.volumes), 'volume')}"
    for one in manifest.volumes:
        yield f"  {one.title}: {_size_of(one)}{f' on {one.node}' if one.node else f' ({one.kind})'}"


def _count(number: int, noun: str) -> str:
    return f"{number} {noun}{'s' * (number != 1)}"


def _size_of(volume: Volume) -> str:
    if volume.used_bytes is None:
        return f"{volume.size} claimed" if volume.size else "size unknown"
    unit = next((unit for unit in "TGM" if volume.used_bytes >= 2 * UNITS[unit]), "K")
    return f"{volume.used_bytes / UNITS[unit]:.0f} {unit}iB"


def _as_json(context: Context, made: Made, saved: Sequence[backup_status.Saved]) -> dict[str, object]:
    manifest = made.backup.manifest
    by_vmid = backup_status.as_json(saved)
    return {
        "exit_code": int(ExitCode.OK),
        "dry_run": context.is_dry_run,
        "file": str(made.path),
        "made_at": stamp(manifest.made_at),
        "database": "etcd" if manifest.has_etcd else "sqlite",
        "k3s_release": manifest.k3s_release,
        "servers": [server.name for server in made.backup.servers],
        "gaps": list(made.gaps),
        "volumes": [volume_to_json(volume) for volume in manifest.volumes],
        "vms": [{"vm": vm.config.name, "vmid": vm.vmid, "backup": by_vmid[vm.vmid]} for vm in made.vms],
        "deleted": [str(path) for path in made.deleted],
        "warnings": list(context.report.warnings),
    }


# --- by itself --------------------------------------------------------------------------------------------------------


def make_one_if_due(context: Context) -> None:
    """At the end of an unattended run. Raises nothing but for a second Ctrl-C: a failure is one more outcome."""
    report = context.report
    interruption = context.journal.interruption
    if interruption.is_requested or not (context.result.plan and _can_be_saved(context.result.plan.k3s)):
        return  # the run itself tells of a cluster that does not answer
    of_all_nodes = replace(context, config=replace(context.config, request=Request(is_unattended=True)))
    try:
        cluster = ClusterMemory(context.folder).recall()
        now = context.clock.now()
        if cluster and retention.is_due((series := retention.series_of(context, cluster)).last(now), now):
            retention.prepare(context, series)
            interruption.run_to_its_end(lambda: _make_unless_failed(of_all_nodes), report.on_interrupt)
    except Interrupted:
        return
    except HomelabError as error:
        cure = f"{error.cure}; to try it now: {command('backup')}".removeprefix("; ")
        report.add([Outcome("k3s", Status.FAILED, "no backup was made", str(error), cure)])
    except Exception as defect:  # noqa: BLE001
        report.add_defect("k3s", defect)


def _make_unless_failed(context: Context) -> None:
    """After a failure, the runs of the next hours raise it again, and spare the cluster another snapshot."""
    failed = context.journal.latest((FAILED,))
    if failed and 0 <= context.clock.now() - failed["at"] < AGAIN_AFTER_S:
        raise HomelabError(str(failed.get("what", "")), str(failed.get("why", "")), str(failed.get("cure", "")))
    try:
        make(context, K3sManager(context))
    except Interrupted:
        raise
    except HomelabError as error:
        redact = partial(redacted, secrets=context.report.secrets)
        context.journal.note(FAILED, what=redact(error.what), why=redact(error.why), cure=redact(error.cure))
        raise


def _can_be_saved(k3s: K3sFacts) -> bool:
    """Does the cluster answer, and has it a database of its own?"""
    return k3s.is_known and not any(k3s_config.DATASTORE in (node.settings or {}) for node in k3s.nodes)


# --- when the cluster is lost -----------------------------------------------------------------------------------------


def name_last_if_servers_are_lost(context: Context, plan: Plan) -> None:
    """Point to `restore` if each server was a VM that is gone, or has come back from a backup and is still off."""
    cluster = ClusterMemory(context.folder).recall()
    now = context.clock.now()
    nodes = {node.config.vm_name: node for node in (*(one.facts for one in plan.nodes), *plan.others)}

    def is_lost(server: KnownServer) -> bool:
        node = nodes.get(server.name)
        if node is None or node.vm is None:
            return node is not None and node.verdict is Verdict.ABSENT
        return node.vm.config.uuid != server.uuid or (is_restored(node.vm.config) and not node.vm.is_running)

    if not (cluster and cluster.servers and all(map(is_lost, cluster.servers))):
        return
    with suppress(HomelabError):
        if last := retention.series_of(context, cluster).last(now):
            restore = command("restore", files.as_typed(last.path))
            context.report.warn(f"no k3s server is left as it was; this brings the cluster back: {restore}")


# --- for status -------------------------------------------------------------------------------------------------------


class Last(NamedTuple):
    """The newest backup of the cluster in `folder`; if there is none, `doubt` says why that is not certain."""

    folder: Path
    file: retention.Kept | None
    doubt: str = ""

    def finding(self, now: float) -> tuple[str, str]:
        """A text, and a command if there is something to do."""
        if self.file:
            return f"the cluster: {duration(now - self.file.made_at)} ago, {files.as_typed(self.file.path)}", ""
        return (
            f"the cluster: {f'unknown ({self.doubt})' if self.doubt else f'none in {files.as_typed(self.folder)}'}",
            command("backup"),
        )

    def as_json(self) -> dict[str, object]:
        """`exists` is None if that is not known."""
        return {
            "exists": True if self.file else None if self.doubt else False,
            "saved_at": stamp(self.file.made_at) if self.file else None,
            "file": str(self.file.path) if self.file else None,
            "folder": str(self.folder),
            "doubt": self.doubt or None,
        }


def last_of(context: Context, cluster: KnownCluster | None, k3s: K3sFacts) -> Last | None:
    """None if there is no cluster that homelab could save."""
    if cluster is None or not k3s.is_wanted or (k3s.is_known and not _can_be_saved(k3s)):
        return None
    series = retention.series_of(context, cluster)
    try:
        directory.prepare(context.config, is_dry_run=True)
        return Last(series.folder, series.last(context.clock.now()))
    except HomelabError as error:
        return Last(series.folder, None, str(error))


def warnings_of_place(context: Context, place: Path, vms: Sequence[VmFacts]) -> list[str]:
    """A warning if this folder is on a disk of the Proxmox that it saves."""
    nodes = {one.name for one in context.config.nodes}
    nodes |= {one.name for one in context.cluster.members} if context.cluster else set()
    if (node := directory.own_node()) in nodes:
        where = f"on {node}, and would be lost with it"
    elif vm := next((one for one in vms if context.own_macs & set(one.config.macs.values())), None):
        where = f"in {vm.title}, and would be lost with it"
    elif any(mac.startswith(PROXMOX_MACS) for mac in context.own_macs):
        where = "in a guest of Proxmox, and would be lost with the cluster if that is the same Proxmox"
    else:
        return []
    cure = "set BACKUP_DIR to a share on another machine, or copy them there"
    return [f"the backups in {place} lie {where}; {cure}"] if directory.is_local(place) else []
