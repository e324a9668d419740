"""`homelab restore-volume` without a claim: lists the claims, their backups and the directories that were set aside."""

import posixpath
from collections.abc import Sequence

from homelab.context import Context
from homelab.errors import ExitCode, Failed, Problem
from homelab.guest.storage.set_aside import list_set_aside
from homelab.operations.volume_restore.archives import Backup, list_backups
from homelab.operations.volume_restore.survey import Survey, take_survey
from homelab.operations.volume_restore.volumes import Volume
from homelab.report import Report
from homelab.report.text import align_columns
from homelab.runtime.durations import format_rough_duration
from homelab.runtime.invocation import command
from homelab.state.vm_notes import format_time


def run(context: Context) -> int:
    """Print the list and return the exit code. It changes nothing."""
    survey = take_survey(context)
    report = context.report
    volumes = list(survey.volumes.values())
    nodes = {node for volume in volumes if volume.path for node in volume.nodes}
    backups = list_backups(survey.archives, nodes | survey.vms.keys(), survey.vms)
    set_aside = _find_set_aside(survey)

    is_known = survey.facts.k3s.is_known
    if not is_known:
        report.warn(Problem("only the claims in the cluster's backups are listed", "k3s does not answer"))
    if report.is_json:
        document = {
            "exit_code": int(ExitCode.OK),
            "claims": [_claim_to_json(volume, backups, is_known=is_known) for volume in volumes],
            "backups": [_backup_to_json(backup) for backup in backups],
            "set_aside": [{"node": node, "path": path} for node, path in set_aside],
            "warnings": list(report.warnings),
        }
        report.say_json(document)
        return ExitCode.OK

    now = context.clock.now()
    claim_rows = [_format_claim(volume, backups, now, is_known=is_known) for volume in volumes]
    _print_table(
        report, ("CLAIM", "NODE", "NEWEST BACKUP"), claim_rows, "The cluster has no claims." if is_known else ""
    )
    backup_rows = [(format_rough_duration(now - one.saved_at), one.node, one.row.volume) for one in backups]
    _print_table(report, ("AGE", "NODE", "BACKUP"), backup_rows, "Proxmox has no backup of its VMs.")
    _print_table(report, ("NODE", "SET ASIDE"), set_aside, "")
    if volumes and backups:
        report.say(f"To bring a claim's files back, run `{command('restore-volume CLAIM')}`.")
        report.say("For one file or folder, add its path: CLAIM/PATH. To see the old files first, add --list.")
    return ExitCode.OK


def _find_set_aside(survey: Survey) -> list[tuple[str, str]]:
    """Return the node and the path of each directory that a restore has left, and warn of nodes that cannot tell."""
    local = [volume for volume in survey.volumes.values() if volume.path and survey.facts.k3s.node(volume.node)]
    found = []
    for node in sorted({volume.node for volume in local}):
        parents = sorted({posixpath.dirname(volume.path) for volume in local if volume.node == node})
        try:
            shell = survey.log_in(node)
            found += [(node, path) for parent in parents for path in list_set_aside(shell, parent)]
        except Failed as error:
            survey.context.report.warn(Problem(f"the directories that were set aside on {node} are unknown", error.why))
    return found


def _select_backups(volume: Volume, backups: Sequence[Backup]) -> list[Backup]:
    return [backup for backup in backups if volume.path and volume.may_be_in(backup.node, backup.saved_at)]


def _format_claim(volume: Volume, backups: Sequence[Backup], now: float, *, is_known: bool) -> tuple[str, ...]:
    name = f"{volume.claim} (deleted)" if is_known and not volume.exists else volume.claim
    if not volume.path:
        return name, "", f"not in a VM ({volume.driver})"

    newest = next(iter(_select_backups(volume, backups)), None)
    if newest is None:
        return name, volume.node, "none"
    remark = ", before this claim was created" if newest.saved_at < volume.created_at else ""
    return name, volume.node, f"{format_rough_duration(now - newest.saved_at)} ago{remark}"


def _print_table(report: Report, header: Sequence[str], rows: Sequence[Sequence[str]], if_empty: str) -> None:
    if rows:
        report.say_verbatim("\n".join([*align_columns([header, *rows]), ""]))
    elif if_empty:
        report.say(if_empty)


def _claim_to_json(volume: Volume, backups: Sequence[Backup], *, is_known: bool) -> dict[str, object]:
    return {
        "claim": volume.claim,
        "node": volume.node or None,
        "path": volume.path or None,
        "exists": volume.exists if is_known else None,
        "backups": [backup.row.volume for backup in _select_backups(volume, backups)],
    }


def _backup_to_json(backup: Backup) -> dict[str, object]:
    return {
        "backup": backup.row.volume,
        "host": backup.row.host,
        "node": backup.node,
        "made_at": format_time(backup.saved_at),
        "size_bytes": backup.row.size_bytes,
    }
