"""Lets a restore use the backup's registries.yaml if this machine does not have K3S_REGISTRIES_FILE."""

from dataclasses import replace

from homelab.config import files
from homelab.config.registries import KEY
from homelab.config.unusable import to_notice
from homelab.errors import CannotBegin, run_hint
from homelab.k3s_manager.cluster.server import REGISTRIES
from homelab.model.settings import Config, Step
from homelab.report import Report
from homelab.runtime.invocation import command


def allow_missing_file(settings: Config, report: Report) -> Config:
    """Warn if K3S_REGISTRIES_FILE is missing, and return settings in which that blocks no node.

    Raises CannotBegin if the file exists but is invalid.
    """
    problem = settings.find_blocker(Step.REGISTRIES)
    if problem is None:
        return settings
    path = settings.k3s.registries_file
    if path is None or files.is_file(path):
        raise CannotBegin(*problem)

    # From here on, the key blocks only changes of registries.yaml, and the warning below replaces its notice.
    unusable = tuple(
        setting._replace(steps=(Step.REGISTRIES,)) if setting.key == KEY else setting for setting in settings.unusable
    )
    outdated = [to_notice(setting) for setting in settings.unusable if setting.key == KEY]
    notices = tuple(notice for notice in settings.notices if notice not in outdated)

    warning = run_hint(
        f"The file in {KEY} is not on this machine, so the nodes get their registries.yaml from the backup. "
        "Later runs need the file. To copy it from a restored VM, run:",
        f"{command('ssh NAME sudo cat', REGISTRIES)} > {files.format_for_shell(path)}",
    )
    report.warn(warning)
    return replace(settings, unusable=unusable, notices=notices)
