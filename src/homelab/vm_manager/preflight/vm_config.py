"""Finds the settings that somebody has given a VM in Proxmox, and with which a new system in it would fail."""

from __future__ import annotations

from collections.abc import Collection

import yaml

from homelab.clients.proxmox.client import Proxmox
from homelab.clients.proxmox.ssh_transport import output
from homelab.errors import NodeFailed, Refused
from homelab.model import HostStatus, Size, VmFacts, property_string
from homelab.model.settings import NodeConfig
from homelab.planning import vm_spec
from homelab.state.legacy.snippets import OLD_SNIPPET

DEFAULT_USER = "ubuntu"


def check_balloon(node: NodeConfig, vm: VmFacts, size: Size) -> None:
    """Raise NodeFailed if Proxmox would refuse the new memory, since the VM's minimum is more."""
    least_mib = _number(vm, "balloon")
    if least_mib > size.memory_mib:
        raise NodeFailed(
            f"{node.name}: the VM cannot have {size.memory_mib} MiB",
            f"its minimum of memory is more (balloon: {least_mib})",
            f"on {vm.node}: qm set {vm.vmid} --balloon {size.memory_mib}; "
            f"or set {node.key('VM_MEMORY')} to {least_mib} or more",
        )


def check_sockets(node: NodeConfig, vm: VmFacts, size: Size, host: HostStatus) -> None:
    """Raise NodeFailed if the VM would not start, since it gets the new cores in each of its sockets."""
    sockets = _number(vm, "sockets")
    if sockets * size.cores > host.threads:
        raise NodeFailed(
            f"{node.name}: the VM cannot have {size.cores} cores",
            f"it would have them {sockets} times (sockets: {sockets}), and the host has {host.threads} threads",
            f"on {vm.node}: qm set {vm.vmid} --sockets 1",
        )


def check_vcpus(node: NodeConfig, vm: VmFacts, size: Size) -> None:
    """Raise NodeFailed if the VM would not start, since it is to begin with more processors than it gets."""
    vcpus = _number(vm, "vcpus")
    most = size.cores * (_number(vm, "sockets") or 1)
    if vcpus > most:
        raise NodeFailed(
            f"{node.name}: the VM cannot have {size.cores} core{'s' * (size.cores > 1)}",
            f"it is set to start with more (vcpus: {vcpus})",
            f"on {vm.node}: qm set {vm.vmid} --delete vcpus; or set {node.key('VM_CORES')} to {vcpus}",
        )


def _number(vm: VmFacts, key: str) -> int:
    text = vm.config.values.get(key, "")
    return int(text) if text.isdecimal() else 0


# --- cloud-init files in place of those that Proxmox makes ------------------------------------------------------------


def own_files(vm: VmFacts) -> dict[str, str]:
    """The volumes by their kind, such as `user`; without the snippet of earlier versions, which a run removes."""
    named = vm.config.values.get("cicustom", "")
    return {} if OLD_SNIPPET.fullmatch(named) else property_string(named)


def check_own_file(pve: Proxmox, node: NodeConfig, vm: VmFacts, kind: str, user: str, keys: Collection[str]) -> None:
    """Raise NodeFailed if a new system could not be used with this one of `own_files`.

    `keys` are those with which this machine logs in, in base64; none if that is not known. Raises another HomelabError
    if the file cannot be read, which takes root over SSH.
    """
    volume = own_files(vm)[kind]
    root = pve.root(vm.node)
    path = root.path_of(volume)
    try:
        text = output(root, ["cat", path])
    except Refused as error:
        if "No such file" not in error.why:
            raise
        raise _unusable(
            vm, kind, f"{volume} does not exist, so that the VM does not start", f"restore {path}"
        ) from error
    address = vm_spec.static_address(node.ip_config)
    if kind == "network" and address and address not in text:
        why = f"{volume} lacks the address {address} of {node.key('CLOUD_IP_CONFIG')}"
        raise _unusable(vm, kind, why, f"put it into {path}")
    is_alone = "vendor" not in own_files(vm)  # which may have what this one lacks
    if kind == "user" and is_alone and (lacking := _lacking_for_login(text, user, keys)):
        why = f"{volume} lacks {lacking}, so that homelab could not log in"
        raise _unusable(vm, kind, why, f"add that to {path}")


def _lacking_for_login(user_data: str, user: str, keys: Collection[str]) -> str:
    """Empty if nothing is, or if that cannot be told: scripts and imports may bring both user and key."""
    try:
        settings = yaml.safe_load(user_data) if user_data.startswith("#cloud-config") else None
    except yaml.YAMLError:
        return ""
    if not isinstance(settings, dict) or any(
        word in user_data for word in ("ssh_import_id", "ssh-import-id", "useradd")
    ):
        return ""
    is_default = user == DEFAULT_USER and "default" in str(settings.get("users", "default"))
    named = str([settings.get(key) for key in ("user", "users", "system_info")])
    lacking = [] if is_default or user in named else [f"the user {user}"]
    lacking += ["the SSH key of this machine"] if keys and not any(key in user_data for key in keys) else []
    return " and ".join(lacking)


def _unusable(vm: VmFacts, kind: str, why: str, mend: str) -> NodeFailed:
    others = ",".join(f"{name}={volume}" for name, volume in own_files(vm).items() if name != kind)
    without = f"--cicustom {others}" if others else "--delete cicustom"
    return NodeFailed(
        f"{vm.node}: the VM has a cloud-init file of its own (cicustom)",
        why,
        f"{mend}; or do without it, on {vm.node}: qm set {vm.vmid} {without}",
    )
