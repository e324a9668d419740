"""Earlier versions did not note in a VM that its SSH host key was not seen yet. The tag of unfinished VMs stands in."""

from __future__ import annotations

from homelab.clients.proxmox.client import Proxmox
from homelab.model import MEMBER_TAGS, TAG_UNFINISHED, VmFacts, VmRecord


def is_key_unseen(record: VmRecord) -> bool:
    return TAG_UNFINISHED in record.tags and not record.host_key


def trusting_next_key(pve: Proxmox, vm: VmFacts) -> str:
    """The beginning of a cure for a VM that such a version may have finished without a login; empty for any other."""
    if not vm.is_ours or MEMBER_TAGS & vm.config.tags:
        return ""
    tags = ",".join(sorted(vm.config.tags | {TAG_UNFINISHED}))
    trusting = f"{pve.login(vm.node)} qm set {vm.vmid} --tags {tags}"
    return f"if the VM is new, trust the key that it shows: {trusting}; then run again; else "
