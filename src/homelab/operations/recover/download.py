"""Restores a VM from the off-site copy in a unit on its host, which continues while the owner's computer sleeps."""

from homelab.clients.proxmox.host_programs.restic import DAMAGED
from homelab.clients.ssh import checked
from homelab.context import Context
from homelab.errors import Refused
from homelab.model import DAY_S
from homelab.volume_backups.offsite import access

TIMEOUT_S = 14 * DAY_S
MAX_WHY_LENGTH = 300


class DownloadFailed(Refused):
    """Nothing shows that the copy is damaged, so another attempt may succeed."""


def run(context: Context, host: str, vmid: int, line: str) -> None:
    """Run the shell line that pipes the copy into `qmrestore`. Raises Failed, and Refused if the unit has failed."""
    access.open_repository(context, host).provide()
    unit = f"homelab-restore-{vmid}"
    log_path = f"/run/{unit}.log"
    options = [f"--unit={unit}", "--collect", "--quiet", "--wait", f"--property=StandardError=truncate:{log_path}"]
    script = f"trap 'exit 143' TERM; {line}"  # to systemd, a death by that signal is a success
    command = ["systemd-run", *options, "bash", "-o", "pipefail", "-c", script.replace("$", "$$")]

    root = context.pve.root(host)
    context.report.note(f"{host} downloads the copy, and continues even if this command is interrupted.")
    result = root.run(command, timeout_s=TIMEOUT_S)
    if result.exit_code == 0:
        return

    log = checked.query(root, ["cat", log_path], accept=checked.missing_paths).stdout + result.stderr
    why = log.strip()[:MAX_WHY_LENGTH] or "it was stopped"
    if DAMAGED in log:
        raise Refused(f"the download on {host} has failed", why, status=result.exit_code)
    raise DownloadFailed(f"the download on {host} has failed", why, status=result.exit_code)
