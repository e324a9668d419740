"""What `restore` says before it begins, and of volumes afterwards."""

from __future__ import annotations

import shlex
from collections.abc import Iterator

from homelab.backup.contents import Volume
from homelab.commands.restore.obstacles import first_server
from homelab.commands.restore.survey import Place, Survey
from homelab.errors import Problem
from homelab.k3s_manager.flags import DATA_FOLDER
from homelab.program import command
from homelab.state.notes import stamp


def of_plan(survey: Survey) -> Iterator[str]:
    """What comes back and how, a line for each machine."""
    manifest, first = survey.backup.manifest, first_server(survey)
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
    vm, saved = place.facts.vm, place.member.vm if place.member else None
    if vm is None or (place.is_to_be_made and place.is_taken):
        return f"is made on {place.config.name}{', with its old MAC address' if saved else ''}"
    if place.is_to_be_made and saved and vm.config.macs != saved.config.macs:  # a run has made it meanwhile
        delete = f"on {vm.node}: qm stop {vm.vmid}; qm destroy {vm.vmid}"
        return f"is new, with another MAC address (to have it made with the old one, first {delete})"
    return "keeps its disks, with its old database moved aside" if survey.is_old_server(place) else "keeps its disks"


def _volumes(survey: Survey, place: Place) -> str:
    volumes = volumes_on(survey, place.name)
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
    if volumes := volumes_on(survey, name):
        text += f"; the pods of {_claims(volumes)} wait for a Node of that name, and would start empty on a new one"
    return text


def volumes_on(survey: Survey, name: str) -> tuple[Volume, ...]:
    """Those that are a folder on the Node with this name."""
    return tuple(one for one in survey.backup.manifest.volumes if one.node == name and one.path.startswith("/"))


def _claims(volumes: tuple[Volume, ...]) -> str:
    return ", ".join(volume.claim or volume.name for volume in volumes)


def waiting_for(volume: Volume) -> Problem:
    """That a volume is missing, and how to let its pods start."""
    path, filled = shlex.quote(volume.path), shlex.quote(f"{volume.path}.new")

    def replacing(by: str) -> str:
        return command("ssh", volume.node, shlex.quote(f"sudo rm {path} && sudo {by} {path}"))

    return Problem(
        f"the pods of {volume.claim or volume.name} wait",
        f"their volume is not on {volume.node}",
        f"copy its data to {filled} there, then: {replacing(f'mv {filled}')}; or, to start empty: "
        f"{replacing('mkdir -m 777')}",
    )
