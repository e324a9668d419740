"""Tells the owner of a new schedule where the nightly backups of the apps' data will go."""

from contextlib import suppress

from homelab import config
from homelab.cli.common import App
from homelab.context import opened
from homelab.errors import Failed
from homelab.health_checker import VMHealthChecker
from homelab.k3s_manager import K3sManager
from homelab.report import Report
from homelab.state.schedule import installation
from homelab.volume_backups import planner


def announce(app: App) -> None:
    """Print the place and what it survives. Print nothing if Proxmox cannot be asked, because `status` says it too."""
    if installation.is_on_schedule_host():  # the owner's computer says it
        return
    with suppress(Failed):
        settings = config.load(app.env_file, app.via)
        with opened(settings, app.via, Report.silent(), app.clock, is_dry_run=True) as context:
            k3s = K3sManager(context)
            with k3s.servers.expecting_outages():
                text = planner.preview(context, k3s, VMHealthChecker(context, k3s).observe())
        app.report.say_cure(text, indent="")
