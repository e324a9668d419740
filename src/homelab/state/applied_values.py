"""Remembers what `.env` stated for each VM when it was last applied, which tells an edit from a change in Proxmox."""

import logging
from collections.abc import Mapping
from pathlib import Path

from homelab.errors import Failed
from homelab.model import VmConfig
from homelab.model.settings import StatedValues
from homelab.state.files import UNREADABLE, read_json, short_hash, write_json

logger = logging.getLogger(__name__)

DIRECTORY = "applied"
K3S_FILE = "applied-k3s.json"


def read(state_dir: Path, vm_config: VmConfig) -> StatedValues | None:
    """Return the VM's record, or None if it is missing or unreadable. Nothing counts as edited then."""
    try:
        document = read_json(_path(state_dir, vm_config))
        return tuple((name, str(text)) for name, text in document["stated"].items())
    except UNREADABLE:
        return None


def record(state_dir: Path, vm_config: VmConfig, values: StatedValues) -> None:
    """Replace the VM's record. A failure is only logged, because it must not fail a repair."""
    if values == read(state_dir, vm_config):
        return
    try:
        write_json(_path(state_dir, vm_config), {"vm": vm_config.name, "stated": dict(values)})
    except Failed as error:
        logger.warning("cannot record the settings of VM %s: %s", vm_config.name, error)


def read_k3s(state_dir: Path) -> dict[tuple[str, str], str]:
    """Return the digest of each k3s setting, by VM name and key. One without a digest was not set."""
    try:
        return {
            (str(row["vm"]), str(row["key"])): str(row["digest"]) for row in read_json(state_dir / K3S_FILE)["keys"]
        }
    except UNREADABLE:
        return {}


def record_k3s(state_dir: Path, digests: Mapping[tuple[str, str], str]) -> None:
    """Replace these digests, and keep the others. A failure is only logged."""
    before = read_k3s(state_dir)
    after = {subject: digest for subject, digest in {**before, **digests}.items() if digest}
    if after == before:
        return
    rows = [{"vm": vm, "key": key, "digest": digest} for (vm, key), digest in after.items()]
    try:
        write_json(state_dir / K3S_FILE, {"keys": rows})
    except Failed as error:
        logger.warning("cannot record the k3s settings: %s", error)


def _path(state_dir: Path, vm_config: VmConfig) -> Path:
    identity = vm_config.uuid or vm_config.name
    return state_dir / DIRECTORY / f"{short_hash(identity)}.json"
