"""VM configurations: finding them, their file in /etc/pve, locks and digests."""

from __future__ import annotations

import hashlib
import os
import re
import uuid
from collections.abc import Collection, Mapping
from errno import EACCES
from functools import lru_cache
from typing import Any
from urllib.parse import quote, unquote

from pvelab.proxmox import schema
from pvelab.proxmox.responses import ApiError, refused
from pvelab.proxmox.rules import drives, identities
from pvelab.proxmox.state import Node, Vm, World

MAX_CPU_UNITS = 10_000
CLOUDINIT_OPTIONS = frozenset(
    {"cicustom", "cipassword", "citype", "ciuser", "ciupgrade", "nameserver", "searchdomain", "sshkeys"}
)

NOT_CONFIG = frozenset(
    {"archive", "bwlimit", "force", "ha-managed", "import-working-storage", "live-restore", "node", "pool", "start",
     "storage", "unique", "vmid"}
)  # fmt: skip
"""Parameters of a new VM that its configuration does not keep."""


def find(world: World, vmid: str | int, node: Node) -> Vm:
    """The VM if it is on that node. Raises ApiError."""
    vm = world.vms.get(int(vmid))
    if vm is None or vm.node != node.hostname:
        raise refused(f"Configuration file 'nodes/{node.hostname}/qemu-server/{vmid}.conf' does not exist")
    return vm


def find_for_power(world: World, vmid: str | int, node: Node) -> Vm:
    """The VM if it is on that node, refused in the words of the power commands. Raises ApiError."""
    vm = world.vms.get(int(vmid))
    if vm is None or vm.node != node.hostname:
        raise refused(f"unable to find configuration file for VM {vmid} on node '{node.hostname}'")
    return vm


def file_path(vm: Vm) -> str:
    """Its file, below /etc/pve."""
    return f"/nodes/{vm.node}/qemu-server/{vm.vmid}.conf"


def save(world: World, vm: Vm) -> None:
    """Write the VM's file; a disk that a drive has, or is to have, is no longer unusedN. Raises ApiError.

    It cannot be written without a majority.
    """
    require_writable(world, vm)
    identities.register(world, vm)
    used = {drive["file"] for config in (vm.config, vm.pending) for _, drive in drives.of_config(world, config)}
    for option in [name for name, volid in unused(vm).items() if volid in used]:
        del vm.config[option]
    world.pve.provide(file_path(vm), text(vm).encode(), mode=0o640)


def save_firewall(world: World, vm: Vm) -> None:
    """Write the VM's firewall file, if it has such settings; only the headings of its sections are in it."""
    if vm.firewall:
        headings = "".join(f"[{part.upper()}]\n\n" for part in vm.firewall)
        world.pve.provide(_firewall_path(vm), headings.encode(), mode=0o640)


def _firewall_path(vm: Vm) -> str:
    return f"/firewall/{vm.vmid}.fw"


def unused(vm: Vm) -> dict[str, str]:
    """The VM's disks that are in no drive, by option."""
    return {option: volid for option, volid in vm.config.items() if drives.UNUSED.fullmatch(option)}


def remove(world: World, vm: Vm) -> None:
    """Take a VM out of the cluster; its disks are not touched."""
    world.vms.pop(vm.vmid, None)
    for path in filter(world.pve.is_file, (file_path(vm), _firewall_path(vm))):
        world.pve.remove(path)
    for pool in world.pools.values():
        pool.vmids.discard(vm.vmid)


def require_quorum(world: World, node: Node | None = None) -> None:
    """Reject an operation for which Proxmox checks quorum in advance."""
    if not world.is_writable_on(node):
        raise refused("cluster not ready - no quorum?")


def require_writable(world: World, vm: Vm) -> None:
    """Refuse to write a VM's file without a majority of the members: /etc/pve is read-only then."""
    if not world.is_writable_on(world.nodes.get(vm.node)):
        temporary = f"/etc/pve{file_path(vm)}.tmp.{world.random.randrange(1000, 100_000)}"
        raise refused(f"unable to open file '{temporary}' - {os.strerror(EACCES)}")


def require_lock(world: World, file: str, doing: str = "", *, node: Node | None = None) -> None:
    """Reject a change to a cluster file without quorum, because its lock cannot be acquired."""
    if not world.is_writable_on(node):
        raise refused(f"{doing}cfs-lock 'file-{file.replace('.', '_')}' error: no quorum!")


def text(vm: Vm) -> str:
    """The VM's file as Proxmox writes it."""
    parts = [section(vm.config)]
    waiting = dict(vm.pending)
    if vm.unplug:
        waiting["delete"] = ",".join(("!" if forced else "") + name for name, forced in sorted(vm.unplug.items()))
    if waiting:
        parts.append("[PENDING]\n" + section(waiting))
    for name, kept in vm.snapshots.items():
        parts.append(f"[{name}]\n" + section(kept))
    return "\n".join(parts)


def digest(vm: Vm) -> str:
    """The checksum that a change may name."""
    return hashlib.sha1(text(vm).encode()).hexdigest()


def check_digest(vm: Vm, given: str) -> None:
    """Reject a change that is based on an outdated version of the file."""
    if given and given != digest(vm):
        raise refused("checksum mismatch (file change by other user?)")


def check_lock(vm: Vm) -> None:
    """Refuse while the VM is locked."""
    lock = vm.config.get("lock")
    if lock:
        raise refused(f"VM is locked ({lock})")


def typed(world: World, option: str, value: str) -> Any:
    """A value as the API shows it: numbers for options that are integers or flags."""
    properties = schema.load(world.profile.release).properties(drives.CREATE, "POST")
    kind = properties.get(option, {}).get("type")
    return int(value) if kind in ("integer", "boolean") and re.fullmatch(r"-?\d+", value) else value


def shown(world: World, vm: Vm, *, current: bool) -> dict[str, Any]:
    """Return the configuration as GET config does. It includes pending changes unless `current` is set."""
    values = dict(vm.config)
    if not current:
        values = {name: value for name, value in {**values, **vm.pending}.items() if name not in vm.unplug}
    return {**{name: typed(world, name, value) for name, value in values.items()}, "digest": digest(vm)}


def pending(world: World, vm: Vm) -> list[dict[str, Any]]:
    """Every option with its present value, and what it will be after the next start."""
    found: list[dict[str, Any]] = []
    for name in {**vm.config, **vm.pending}:
        item: dict[str, Any] = {"key": name}
        if name in vm.config:
            item["value"] = typed(world, name, vm.config[name])
        if name in vm.pending:
            item["pending"] = typed(world, name, vm.pending[name])
        if name in vm.unplug:
            item["delete"] = 2 if vm.unplug[name] else 1
        found.append(item)
    return [*found, {"key": "digest", "value": digest(vm)}]


def options_of(params: Mapping[str, str], left_out: Collection[str]) -> dict[str, str]:
    """What the parameters say of the configuration; `cdrom` is another name for a medium in ide2."""
    options = {name: value for name, value in params.items() if name not in left_out}
    if "cdrom" in options:
        options["ide2"] = options.pop("cdrom") + ",media=cdrom"
    return options


def normalised(world: World, options: Mapping[str, str]) -> dict[str, str]:
    """Options as the configuration keeps them: MACs made up, tags sorted, passwords hashed, empty ones left out."""
    done = dict(options)
    for name, value in options.items():
        if name == "tags":
            done[name] = sort_tags(value)
        elif name == "cpuunits":
            done[name] = str(min(int(value), MAX_CPU_UNITS))
        elif name == "sshkeys":
            check_sshkeys(value)
        elif name == "description":
            done[name] = value.rstrip()
        elif name == "cipassword" and not value.startswith("$"):
            done[name] = _crypt(world, value)
        elif drives.NET.fullmatch(name):
            done[name] = drives.canonical_net(world, value)
    return {name: value for name, value in done.items() if value != ""}


def _crypt(world: World, password: str) -> str:
    salt = f"{world.random.getrandbits(48):012x}"
    digest = hashlib.sha256((salt + password).encode()).hexdigest()[:43]
    return f"$5${salt}${digest}"


def new_uuid(world: World) -> str:
    """Return a UUID from the world's reproducible random generator."""
    return str(uuid.UUID(int=world.random.getrandbits(128), version=4))


def sort_tags(tags: str) -> str:
    """Tags as Proxmox keeps them: lower case, each once, by name."""
    return ";".join(sorted({tag.lower() for tag in re.split(r"[,;\s]+", tags) if tag}))


def check_sshkeys(encoded: str) -> None:
    """Reject anything that is not a list of public keys."""
    pattern = (
        r"(?:[^#\s]+\s+)?(?:ssh-(?:rsa|dss|ed25519)|ecdsa-sha2-nistp\d+|sk-\S+)\s+[A-Za-z0-9+/]{40,}={0,3}(?:\s.*)?"
    )
    for line in unquote(encoded).splitlines():
        if line.strip() and not re.fullmatch(pattern, line.strip()):
            raise ApiError(500, "SSH public key validation error")


def section(values: Mapping[str, str]) -> str:
    """These options as a configuration file has them."""
    notes = _as_comments(values.get("description", ""))
    return notes + "".join(f"{name}: {values[name]}\n" for name in sorted(values) if name != "description")


@lru_cache(maxsize=64)
def _as_comments(description: str) -> str:
    return "".join(f"#{quote(line, safe=_PLAIN)}\n" for line in description.split("\n")) if description else ""


_PLAIN = "".join(chr(code) for code in range(0x20, 0x7F) if chr(code) != ":")
