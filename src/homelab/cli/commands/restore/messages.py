"""The messages of `restore`: the plan before it starts, and notes on missing volumes afterwards."""

from __future__ import annotations

import posixpath
import re
import shlex
from collections.abc import Iterator, Sequence
from pathlib import PurePosixPath

from homelab.cli.commands.restore.checks import choose_first_server
from homelab.cli.commands.restore.inventory import RestoreInventory, RestoreTarget
from homelab.errors import Problem
from homelab.k3s_manager.backup.manifest import Manifest, VolumeRecord
from homelab.k3s_manager.cluster.k3s_config import DEFAULT_DATA_DIR
from homelab.k3s_manager.cluster.local_data import HOST_NAME_LABEL
from homelab.runtime.invocation import command
from homelab.state.vm_notes import format_time

SYSTEM_PATH = re.compile(r"/+(boot|dev|etc|lib|proc|run|sys|usr(?!/local/))(/|$)")
"""System directories, in which no file is created to block a volume, whatever the backup says."""


def describe_plan(inventory: RestoreInventory) -> Iterator[str]:
    """Yield the restore plan, with one line for each machine."""
    manifest = inventory.backup.manifest
    first = choose_first_server(inventory)
    yield (
        f"The cluster of {format_time(manifest.made_at)} comes back, with k3s {manifest.k3s_release}. "
        "What has changed in it since is lost."
    )
    for target in inventory.places:
        role = "gets the database" if target is first else "joins"
        origin = _describe_origin(inventory, target)
        yield f"  {target.name} {origin}; it {role}{_describe_lost_volumes(inventory, target)}"
    for name in dict.fromkeys(
        [*(member.name for member in manifest.members), *(server.name for server in inventory.servers)]
    ):
        if all(target.name != name for target in inventory.places):
            yield f"  {name} {_describe_other_node(inventory, name)}"
    if inventory.known is None and any(target.facts.vm is None for target in inventory.places):
        yield "If the old VMs are still on another Proxmox, they must never run again."


def _describe_origin(inventory: RestoreInventory, target: RestoreTarget) -> str:
    """Describe whether the VM is created or reused."""
    vm = target.facts.vm
    saved = target.member.vm if target.member else None
    if vm is None or (target.needs_creation and target.is_held):
        return f"is made on {target.config.name}{', with its old MAC address' if saved else ''}"
    if target.needs_creation and saved and vm.config.macs != saved.config.macs:  # created by a later run
        delete_command = f"on {vm.node}: qm stop {vm.vmid}; qm destroy {vm.vmid}"
        return f"is new, with another MAC address (to have it made with the old one, first {delete_command})"
    return (
        "keeps its disks, with its old database moved aside" if inventory.is_old_server(target) else "keeps its disks"
    )


def _describe_lost_volumes(inventory: RestoreInventory, target: RestoreTarget) -> str:
    volumes = _volumes_on(inventory, target.name)
    if not volumes or not target.needs_creation:
        return ""
    return f". Its volumes are not in the backup, so the pods of {_format_claims(volumes)} will wait"


def _describe_other_node(inventory: RestoreInventory, name: str) -> str:
    """Describe what happens to a Node that is not a restore target."""
    if not inventory.will_be_removed(name):
        return f"is left as it is, and comes back by itself; if it is gone for good: kubectl delete node {name}"
    text = "is taken out of the cluster"
    if any(server.name == name for server in inventory.servers):
        text += f"; before k3s ever starts there, move {DEFAULT_DATA_DIR}/server/db aside "
        text += "and set server: in its config.yaml"
    if volumes := [volume for volume in _volumes_on(inventory, name) if not volume.may_move]:
        text += (
            f"; the pods of {_format_claims(volumes)} wait for a Node of that name, and would start empty on a new one"
        )
    return text


def _volumes_on(inventory: RestoreInventory, name: str) -> list[VolumeRecord]:
    """Return the volumes that are directories on this Node."""
    return [volume for volume in volumes_to_block(inventory.backup.manifest, name) if volume.node == name]


def volumes_to_block(manifest: Manifest, name: str) -> list[VolumeRecord]:
    """Return the volumes whose pods could start with an empty directory on this Node."""
    candidates = (volume for volume in manifest.volumes if volume.node == name or volume.may_move)
    return [
        volume
        for volume in candidates
        if volume.path.startswith("/") and not SYSTEM_PATH.match(posixpath.normpath(volume.path))
    ]


def _format_claims(volumes: Sequence[VolumeRecord]) -> str:
    return ", ".join(dict.fromkeys(volume.title for volume in volumes))


def describe_blocked_volume(manifest: Manifest, name: str, directory: str) -> Problem:
    """Return a problem that explains that a directory is blocked on Node `name`, and how to let its pods start."""
    volumes = [
        volume for volume in volumes_to_block(manifest, name) if PurePosixPath(volume.path).is_relative_to(directory)
    ]
    path = shlex.quote(directory)
    staging_path = shlex.quote(f"{directory}.new")

    def replacing(create_command: str) -> str:
        return command("ssh", name, shlex.quote(f"sudo rm {path} && sudo {create_command} {path}"))

    start_empty_hint = f"or, to start empty: {replacing('mkdir -m 777')}"
    if volumes and all(volume.node not in (name, "") for volume in volumes):
        return Problem(
            f"the pods of {_format_claims(volumes)} wait if they come to {name}",
            f"their volume was on {volumes[0].node}, and nothing binds them to it",
            f"give them the nodeSelector {HOST_NAME_LABEL}: {volumes[0].node}; {start_empty_hint}",
        )
    return Problem(
        f"the pods of {_format_claims(volumes) or directory} wait",
        f"their volume is not on {name}",
        f"copy its data to {staging_path} there, then: {replacing(f'mv {staging_path}')}; {start_empty_hint}",
    )
