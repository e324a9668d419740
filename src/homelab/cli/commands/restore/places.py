"""Applies the --place options to a `.env` that works with this Proxmox cluster."""

from collections.abc import Mapping
from dataclasses import replace

from homelab.cli.commands.restore.node_mapping import find_unapplied
from homelab.cli.common import App
from homelab.cli.place_option import PLACE_OPTION
from homelab.config.loader import load_with_edits
from homelab.context import opened
from homelab.context.extra_hosts import connect_extra_hosts
from homelab.context.lifecycle import collect_secrets
from homelab.errors import CannotBegin, join_hints
from homelab.k3s_manager.backup.manifest import Backup
from homelab.model.settings import Config
from homelab.operations.restore import relocation
from homelab.operations.restore.relocation import Relocation
from homelab.report import Report


def apply_places(
    app: App, settings: Config, backup: Backup, places: Mapping[str, str], address: str
) -> tuple[Config, Relocation]:
    """Return the settings with the blocks of dead nodes moved. `.env` itself is edited only after the confirmation.

    Raise CannotBegin for any other option that disagrees with `.env`, which may be newer than the one in the backup.
    """
    if not places:
        return settings, Relocation()
    moves = _plan_relocation(app, settings, backup, places, address)
    other_places = {old: new for old, new in places.items() if old not in moves.used_places}
    if unapplied := find_unapplied(other_places, backup.env, settings.texts):
        raise CannotBegin(
            f"cannot use {PLACE_OPTION} {unapplied[0]}",
            "your .env decides where the VMs are created, except for those of a host that Proxmox reports as offline",
            join_hints(
                "To move a VM, change its NODE_n and NODE_HOST_n in that file, and keep its name with VM_NAME_n.",
                "To use another storage or bridge, change IMG_STORAGE_n or NETWORK_IFACES_n.",
                f"Then run the command without {PLACE_OPTION}.",
            ),
        )
    return (load_with_edits(settings.file, app.via, moves.edits) if moves.edits else settings), moves


def _plan_relocation(app: App, settings: Config, backup: Backup, places: Mapping[str, str], address: str) -> Relocation:
    """Return how the blocks of the offline hosts among the --place options move. Read-only."""
    silent_report = Report.silent()  # the restore itself prints the same warnings later
    app.report.hide(*collect_secrets(settings, silent_report))
    if address:  # the dead node may be the only one in .env
        settings = replace(settings, fallback_addresses=(*settings.fallback_addresses, address))

    with opened(settings, app.via, silent_report, app.clock, is_dry_run=True) as context:
        if context.cluster and not context.pve.links:
            context = connect_extra_hosts(context, context.cluster.online_names)
        if not (context.pve.links or address):
            cure = "Add the address of a working Proxmox host after the backup's name."
            raise CannotBegin(f"{PLACE_OPTION} needs an ADDRESS", "no Proxmox host in .env can be used", cure)
        return relocation.plan(context, backup, places)
