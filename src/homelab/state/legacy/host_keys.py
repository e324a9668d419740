"""Handles VMs whose notes do not say whether their SSH host key has been seen.

Earlier versions did not record this, so the tag for unfinished VMs is used instead.
"""

from homelab.clients.proxmox.client import Proxmox
from homelab.errors import run_hint
from homelab.model import MEMBER_TAGS, TAG_UNFINISHED, VmFacts, VmRecord


def is_key_unseen(record: VmRecord) -> bool:
    return TAG_UNFINISHED in record.tags and not record.host_key


def format_trust_cure(pve: Proxmox, vm: VmFacts) -> str:
    """Return a hint for a VM that an earlier version may have finished without logging in.

    Return an empty string for any other VM.
    """
    if not vm.is_ours or MEMBER_TAGS & vm.config.tags:
        return ""
    tags = ",".join(sorted(vm.config.tags | {TAG_UNFINISHED}))
    trust_command = f"{pve.ssh_command(vm.node)} qm set {vm.vmid} --tags {tags}"
    return run_hint("If the VM is new, run this command so that the next run trusts its host key:", trust_command)
