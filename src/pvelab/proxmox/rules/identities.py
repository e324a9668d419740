"""The `uid` that every VM has in its `meta` since Proxmox VE 9.3. Source: GuestIdentity.pm of pve-guest-common."""

from __future__ import annotations

from collections.abc import Mapping

from pvelab.proxmox.responses import refused
from pvelab.proxmox.state import Node, Vm, World

UID_ALPHABET = "abcdefghijklmnopqrstuvwxyz234567"
UID_LENGTH = 20


def is_since_9_3(world: World) -> bool:
    return tuple(map(int, world.profile.release.split("."))) >= (9, 3)


def read_uid(config: Mapping[str, str]) -> str:
    return _read_meta(config).get("uid", "")


def register(world: World, vm: Vm) -> None:
    """Give the VM a new uid if it has none, as each write of its configuration does."""
    if is_since_9_3(world) and not read_uid(vm.config):
        _set_uid(world, vm, _new_uid(world))


def choose_for_restore(vmid: int, own_uid: str, saved: Mapping[str, str]) -> str:
    """Return the uid for a VM that is restored from this configuration. Raises ApiError for another guest's backup."""
    saved_uid = read_uid(saved)
    if own_uid and saved_uid and own_uid != saved_uid:
        raise refused(
            f"backup belongs to another guest: its uid '{saved_uid}' differs from uid '{own_uid}' of the existing "
            f"VM {vmid} - use 'allow-identity-mismatch' to overwrite the VM anyway"
        )
    return own_uid or saved_uid


def check_target(vm: Vm, target: Node) -> None:
    """Raise ApiError if a migration to this node would lose the VM's uid."""
    is_too_old = target.older_version and tuple(map(int, target.older_version.split("."))) < (9, 2, 33)
    if is_too_old and read_uid(vm.config):
        raise refused(
            f"node '{target.hostname}' runs Proxmox VE {target.older_version}, keeping the guest identity requires "
            "9.2.33 or newer - upgrade the node first"
        )


def adopt(world: World, vm: Vm, uid: str) -> None:
    """Give the VM this uid, or a new one if that is empty or another VM has it."""
    if is_since_9_3(world):
        is_taken = any(read_uid(other.config) == uid for other in world.vms.values() if other is not vm)
        _set_uid(world, vm, uid if uid and not is_taken else _new_uid(world))


def _new_uid(world: World) -> str:
    return "".join(world.random.choices(UID_ALPHABET, k=UID_LENGTH))


def _read_meta(config: Mapping[str, str]) -> dict[str, str]:
    return dict(part.partition("=")[::2] for part in config.get("meta", "").split(",") if part)


def _set_uid(world: World, vm: Vm, uid: str) -> None:
    meta = _read_meta(vm.config) | {"rtime": str(int(world.clock.now() * 1000)), "uid": uid}
    vm.config["meta"] = ",".join(f"{key}={value}" for key, value in sorted(meta.items()))
