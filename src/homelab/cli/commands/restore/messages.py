"""What `restore` says before it begins, and of volumes afterwards."""

from __future__ import annotations

import posixpath
import re
import shlex
from collections.abc import Iterator, Sequence
from pathlib import PurePosixPath

from homelab.cli.commands.restore.checks import first_server
from homelab.cli.commands.restore.inventory import Place, Survey
from homelab.errors import Problem
from homelab.k3s_manager.backup.manifest import Manifest, Volume
from homelab.k3s_manager.cluster.k3s_config import DATA_FOLDER
from homelab.k3s_manager.cluster.local_data import HOST_NAME_LABEL
from homelab.runtime.invocation import command
from homelab.state.vm_notes import stamp

OF_SYSTEM = re.compile(r"/+(boot|dev|etc|lib|proc|run|sys|usr(?!/local/))(/|$)")
"""No file is made there to block a volume, whatever the backup says."""


def of_plan(survey: Survey) -> Iterator[str]:
    """What comes back and how, a line for each machine."""
    manifest = survey.backup.manifest
    first = first_server(survey)
    yield (
        f"The cluster of {stamp(manifest.made_at)} comes back, with k3s {manifest.k3s_release}. "
        "What has changed in it since is lost."
    )
    for place in survey.places:
        role = "gets the database" if place is first else "joins"
        yield f"  {place.name} {_origin(survey, place)}; it {role}{_volumes(survey, place)}"
    for name in dict.fromkeys([*(one.name for one in manifest.members), *(one.name for one in survey.servers)]):
        if all(place.name != name for place in survey.places):
            yield f"  {name} {_fate(survey, name)}"
    if survey.known is None and any(place.facts.vm is None for place in survey.places):
        yield "If the old VMs are still on another Proxmox, they must never run again."


def _origin(survey: Survey, place: Place) -> str:
    vm = place.facts.vm
    saved = place.member.vm if place.member else None
    if vm is None or (place.is_to_be_made and place.is_taken):
        return f"is made on {place.config.name}{', with its old MAC address' if saved else ''}"
    if place.is_to_be_made and saved and vm.config.macs != saved.config.macs:  # a run has made it meanwhile
        delete = f"on {vm.node}: qm stop {vm.vmid}; qm destroy {vm.vmid}"
        return f"is new, with another MAC address (to have it made with the old one, first {delete})"
    return "keeps its disks, with its old database moved aside" if survey.is_old_server(place) else "keeps its disks"


def _volumes(survey: Survey, place: Place) -> str:
    volumes = _volumes_on(survey, place.name)
    if not volumes or not place.is_to_be_made:
        return ""
    return f". Its volumes are not in the backup, so the pods of {_claims(volumes)} will wait"


def _fate(survey: Survey, name: str) -> str:
    """Of a member that is no VM of this restore."""
    if not survey.is_taken_out(name):
        return f"is left as it is, and comes back by itself; if it is gone for good: kubectl delete node {name}"
    text = "is taken out of the cluster"
    if any(server.name == name for server in survey.servers):
        text += f"; before k3s ever starts there, move {DATA_FOLDER}/server/db aside and set server: in its config.yaml"
    if volumes := [one for one in _volumes_on(survey, name) if not one.may_move]:
        text += f"; the pods of {_claims(volumes)} wait for a Node of that name, and would start empty on a new one"
    return text


def _volumes_on(survey: Survey, name: str) -> list[Volume]:
    """Those that are a folder on the Node with this name."""
    return [one for one in held_on(survey.backup.manifest, name) if one.node == name]


def held_on(manifest: Manifest, name: str) -> list[Volume]:
    """Those whose pods could start on an empty folder on this Node."""
    near = (one for one in manifest.volumes if one.node == name or one.may_move)
    return [one for one in near if one.path.startswith("/") and not OF_SYSTEM.match(posixpath.normpath(one.path))]


def _claims(volumes: Sequence[Volume]) -> str:
    return ", ".join(dict.fromkeys(volume.title for volume in volumes))


def waiting_for(manifest: Manifest, name: str, folder: str) -> Problem:
    """That a folder is blocked on the Node `name`, and how to let its pods start."""
    volumes = [one for one in held_on(manifest, name) if PurePosixPath(one.path).is_relative_to(folder)]
    path = shlex.quote(folder)
    filled = shlex.quote(f"{folder}.new")

    def replacing(by: str) -> str:
        return command("ssh", name, shlex.quote(f"sudo rm {path} && sudo {by} {path}"))

    empty = f"or, to start empty: {replacing('mkdir -m 777')}"
    if volumes and all(one.node not in (name, "") for one in volumes):
        return Problem(
            f"the pods of {_claims(volumes)} wait if they come to {name}",
            f"their volume was on {volumes[0].node}, and nothing binds them to it",
            f"give them the nodeSelector {HOST_NAME_LABEL}: {volumes[0].node}; {empty}",
        )
    return Problem(
        f"the pods of {_claims(volumes) or folder} wait",
        f"their volume is not on {name}",
        f"copy its data to {filled} there, then: {replacing(f'mv {filled}')}; {empty}",
    )
