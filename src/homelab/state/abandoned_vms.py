"""Remembers the VMs that were given up with their host, for as long as Proxmox lists them."""

from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from homelab.errors import Misunderstood
from homelab.state.files import DAMAGED, read_json, remove_file, state_dir_errors, write_json

FILE = "abandoned-vms.json"


class AbandonedVm(NamedTuple):
    """A VM that homelab must neither start nor take for the VM of a block.

    Proxmox reuses VMIDs, and a restored VM has the UUID of the lost one, so neither identifies it alone.
    """

    name: str
    node: str
    vmid: int
    uuid: str
    may_have_data: bool
    """Its disks may hold the only copy of a volume."""


def load(state_dir: Path) -> list[AbandonedVm]:
    """Return the recorded VMs. Raises Failed if the file cannot be read."""
    path = state_dir / FILE
    rows = []
    try:
        with state_dir_errors(state_dir), suppress(FileNotFoundError):
            rows = read_json(path)
        return [
            AbandonedVm(str(row["name"]), str(row["node"]), int(row["vmid"]), str(row["uuid"]), bool(row["data"]))
            for row in rows
        ]
    except DAMAGED as error:
        cure = "Check that Proxmox no longer lists the VMs of a dead host. Then delete the file and try again."
        raise Misunderstood("cannot read which VMs were lost with their host", f"{path} is damaged", cure) from error


def save(state_dir: Path, vms: Iterable[AbandonedVm]) -> None:
    """Replace the recorded VMs. Raises Failed."""
    rows = [
        {"name": vm.name, "node": vm.node, "vmid": vm.vmid, "uuid": vm.uuid, "data": vm.may_have_data} for vm in vms
    ]
    if rows:
        write_json(state_dir / FILE, rows)
    else:
        remove_file(state_dir / FILE)


def find(state_dir: Path, node: str, vmid: int, uuid: str) -> AbandonedVm | None:
    return next((vm for vm in load(state_dir) if (vm.node, vm.vmid, vm.uuid) == (node, vmid, uuid)), None)
