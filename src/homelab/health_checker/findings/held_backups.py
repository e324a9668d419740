"""Finds the archives that homelab has protected after a loss, until their owner releases them."""

from collections.abc import Iterator

from homelab.errors import Problem, join_hints, run_hint
from homelab.health_checker.findings.survey import Survey
from homelab.model import Severity, VolumeRow
from homelab.model.health import HealthFinding, HealthKind
from homelab.planning.advice.backup_jobs import format_protection
from homelab.runtime.invocation import command
from homelab.state.records import backup_holds
from homelab.state.records.backup_holds import Cause, Hold

HEADLINES = {
    Cause.DELETED_DIRECTORY: "homelab keeps the backup of {} from before a volume's directory was deleted",
    Cause.K3S_INSTALLED_ANEW: "homelab keeps the backup of {} from before k3s was installed anew",
    Cause.MOSTLY_CHANGED: "most of {} has changed in one night",
}
REASONS = {
    Cause.DELETED_DIRECTORY: "later backups lack its files",
    Cause.K3S_INSTALLED_ANEW: "later backups may lack the files of its volumes",
    Cause.MOSTLY_CHANGED: "ransomware would do that, so homelab keeps the last backup from before",
}


def find_held_backups(survey: Survey) -> Iterator[HealthFinding]:
    """Yield a finding for each such archive, and record those that are released. Without any, this makes no request."""
    context = survey.context
    for node in survey.nodes:
        name = node.config.vm_name
        for hold in backup_holds.list_holds(context.journal, name):
            rows = context.pve.storage_content(hold.host, hold.volume.partition(":")[0], content="backup")
            archive = next((row for row in rows if row.volume == hold.volume and row.is_protected), None)
            if archive is None:
                backup_holds.record_release(context.journal, name, hold)
                continue

            severity = Severity.ERROR if hold.cause is Cause.MOSTLY_CHANGED else Severity.WARNING
            problem = _describe(name, hold, archive)
            yield HealthFinding(HealthKind.BACKUP_HELD, f"{name}/{hold.volume}", severity, problem, label=node.label)


def _describe(vm_name: str, hold: Hold, archive: VolumeRow) -> Problem:
    use = "If files are lost, name that backup with --from. To list the volumes and backups, run:"
    release = f"Once you no longer need it, let it expire. On {hold.host}, run:"
    return Problem(
        HEADLINES[hold.cause].format(vm_name),
        REASONS[hold.cause],
        join_hints(
            run_hint(use, command("restore-volume")),
            run_hint(release, format_protection(hold.host, archive.volume, is_protected=False)),
        ),
    )
