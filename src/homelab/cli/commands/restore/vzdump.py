"""Offers Proxmox' own backups of the VMs that are gone, which alone have their volumes. Read-only."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator
from math import inf
from typing import NamedTuple

from homelab import network_validator
from homelab.cli.commands.restore.inventory import Place, Survey
from homelab.clients.proxmox.backups import LastBackup, last_backup
from homelab.config.files import as_typed
from homelab.context import Context
from homelab.guest.login import key_adding
from homelab.k3s_manager.backup.manifest import Member, Vm
from homelab.model import VmFacts, VmStatus
from homelab.model.settings import NodeConfig
from homelab.planning.data_disk import drive_of, is_in_use
from homelab.planning.vm_spec import with_keys_of
from homelab.runtime.invocation import command
from homelab.runtime.thread_pool import Workers
from homelab.state.vm_notes import stamp

_GONE = VmStatus("stopped", "stopped", "", 0, is_ha_managed=False, memory_bytes=0)


class Gone(NamedTuple):
    """A VM as the backup file describes it, the node that it is to be on, and Proxmox' newest backup there.

    `stand_in` is an empty VM that a run has made in its place, and could not join.
    """

    vm: Vm
    node: NodeConfig
    last: LastBackup
    stand_in: VmFacts | None

    @property
    def has_volumes(self) -> bool:
        """Has Proxmox saved the disk that they are on?"""
        drive = drive_of(self.vm.config)
        return drive is None or drive.options.get("backup") not in ("0", "no", "off", "false")


def offer(context: Context, survey: Survey) -> None:
    """Say which of them Proxmox can bring back, and how; nothing if it certainly has no backups."""
    lost = [(one.member.vm, one) for one in survey.places if one.member and one.member.vm and _is_gone(one, one.member)]
    made_at = {place.facts.vm.vmid: place.facts.vm.config.created_at for _, place in lost if place.facts.vm}

    def look(vm: Vm, place: Place) -> Gone:
        as_it_was = VmFacts(place.config.name, vm.vmid, _GONE, vm.config)
        return Gone(vm, place.config, last_backup(context.pve, as_it_was, made_at.get(vm.vmid) or inf), place.facts.vm)

    with context.report.at_work(text="looking for backups of the VMs"), Workers() as pool:
        gone = list(pool.map(lambda one: look(*one), lost))
    for line in _lines(context, gone, is_everything=len(survey.backup.manifest.members) == 1):
        context.report.say(line)


def _is_gone(place: Place, member: Member) -> bool:
    vm = place.facts.vm
    return vm is None or (place.is_to_be_made and vm.config.uuid != member.system_uuid)


def _lines(context: Context, gone: list[Gone], *, is_everything: bool) -> Iterator[str]:
    for one in gone:
        if one.last.doubt:
            yield f"Proxmox may have a backup of {one.vm.config.name} that is not seen: {one.last.doubt}."
        if one.last.volume and not one.has_volumes:
            yield f"Proxmox' backup of {one.vm.config.name} is of no use: its data disk was left out (backup=0)."
    saved = [one for one in gone if one.last.volume and one.has_volumes]
    if not saved:
        return
    if is_everything:
        yield "Proxmox has a backup of your only VM. That is everything, the cluster and its volumes, so take it first:"
    else:
        yield "Proxmox has backups of VMs that are gone. Only these have the volumes, so bring them back first:"
    yield f"  # if you have a schedule, which would make or start VMs meanwhile; afterwards: {command('schedule')}"
    yield f"  {command('schedule', '--off')}"
    empty = [one.stand_in for one in saved if one.stand_in]
    for vm in empty:
        yield f"  # the empty {vm.config.name} that a run has made since"
        yield from (f"  {context.pve.login(vm.node)} qm {verb} {vm.vmid}" for verb in ("stop", "destroy"))
    taken = {row.vmid for row in context.pve.cluster_vms()} - {vm.vmid for vm in empty}
    for one in saved:
        others = taken | {other.vm.vmid for other in gone}
        vmid = one.node.vmid or (max(others) + 1 if one.vm.vmid in taken else one.vm.vmid)
        taken.add(vmid)
        yield f"  # {one.vm.config.name}, as it was at {stamp(one.last.saved_at or 0)}"
        yield from (f"  {line}" for line in _bringing_back(context, one, vmid))
        yield from (f"  {line}" for line in (_starting(context, one, vmid) if is_everything else ()))
    if is_everything:
        yield "For its volumes with the cluster of this file, do not start it, and run the same command again."
        yield "From this file alone:"
    else:
        yield "Do not start them; the same command again does, and they join with their volumes. Without them:"


def _bringing_back(context: Context, gone: Gone, vmid: int) -> Iterator[str]:
    """With the storage and bridges of `.env`, since those of the backup may be no more."""
    login = context.pve.login(gone.node.name)
    node = network_validator.with_vlans(context.pve, gone.node)
    yield f"{login} {shlex.join(['qmrestore', gone.last.volume, str(vmid), '--storage', node.disk_storage])}"
    there = {one.name for one in context.pve.bridges(node.name)}
    changes = []
    for key in sorted(gone.vm.config.macs):
        card = gone.vm.values[key]
        position = int(key.removeprefix("net"))
        if (bridge := re.search(r"(?<=bridge=)[^,]+", card)) is None or bridge[0] in there:
            continue
        if position < len(node.bridges):
            changes += [f"--{key}", card.replace(f"={bridge[0]}", f"={node.bridges[position].partition(',')[0]}")]
        else:
            changes += ["--delete", key]
    if changes:
        yield f"{login} {shlex.join(['qm', 'set', str(vmid), *changes])}"


def _starting(context: Context, gone: Gone, vmid: int) -> Iterator[str]:
    """For a VM that needs nothing of the file. It lets in the keys of its time, which this machine's may not be."""
    guest = context.config.guest
    node = gone.node.name
    values = gone.vm.values
    yield f"{context.pve.login(node)} qm start {vmid}"
    yield "sleep 60"
    if guest.public_keys_file and with_keys_of(guest, gone.vm.config):
        yield key_adding(context.pve, node, vmid, values.get("ciuser", guest.user), as_typed(guest.public_keys_file))
    # A plain run reports the data disk of a restored VM as old; this command accepts it.
    yield command("data-disk", gone.vm.config.name) if is_in_use(gone.vm.config) else command()
