"""Tests that a host can start a VM, before one is deleted there to be replaced.

On a host that cannot (no KVM, a dead system service, a half-done upgrade) the old VM could not be replaced. The test
starts and removes a small VM. The host's task list is no proof: its starts may all date from before the fault.
"""

from __future__ import annotations

import logging

from homelab.clients.proxmox.client import Proxmox
from homelab.clients.proxmox.errors import cure_for
from homelab.errors import HomelabError, Interrupted, NodeFailed, NotThere, TaskFailed
from homelab.model import START_TEST_VM, TAG_UNFINISHED, CarriedOver, VmConfig, VmSpec
from homelab.planning.vm_spec import networks
from homelab.state.journal import Journal
from homelab.vm_manager.provision import create_recorded

logger = logging.getLogger(__name__)

MEMORY_MIB = 64
NOTES = "homelab tests whether this host can start a VM. It removes this one at once, or in its next run."


class CannotStartVms(NodeFailed):
    """The host failed to start the test VM."""


def require_start(pve: Proxmox, journal: Journal, wanted: VmSpec, vmid: int) -> None:
    """Start a small VM without a disk, otherwise like the wanted one, under the free `vmid`; then remove it.

    Raises CannotStartVms if it does not start, another NodeFailed if the test itself fails.
    """
    host = wanted.node
    kept = f"VM {wanted.name} (vmid={wanted.vmid}) is kept"
    try:
        _create(pve, journal, wanted, vmid)
        reason = _start(pve, host, vmid)
    except Interrupted:
        raise
    except HomelabError as error:
        remove_test_vm(pve, host, vmid)
        why = f"testing whether {host} can start VMs failed: {error}"
        raise NodeFailed(kept, why, error.cure or "run again") from error
    if reason:
        cure = cure_for(reason) or f"repair {host}: `systemctl --failed` there shows which services are down"
        raise CannotStartVms(kept, f"{host} cannot start VMs: {reason}", f"{cure}; then run again")


def remove_test_vm(pve: Proxmox, node: str, vmid: int) -> None:
    """Remove it, unless the VMID belongs to another VM by now. After two failures it is left to the next run."""
    for is_last in (False, True):
        try:
            if _is_test_vm(pve.vm_config(node, vmid)):
                pve.stop_vm(node, vmid)
                pve.delete_vm(node, vmid)
            return
        except NotThere:
            return
        except HomelabError as error:
            if is_last:
                logger.warning("%s: VM %s (%s) is left for the next run: %s", node, vmid, START_TEST_VM, error)


def _is_test_vm(config: VmConfig) -> bool:
    has_disk = any(not drive.is_cdrom for drive in config.drives)
    return config.name == START_TEST_VM and TAG_UNFINISHED in config.tags and not has_disk


def _create(pve: Proxmox, journal: Journal, wanted: VmSpec, vmid: int) -> None:
    """With a cloud-init drive, which also tests that the storage takes a new volume."""
    parameters = {
        "vmid": str(vmid),
        "name": START_TEST_VM,
        "cores": "1",
        "memory": str(MEMORY_MIB),
        "cpu": wanted.cpu_type,
        "ostype": "l26",
        "ide2": f"{wanted.disk_storage}:cloudinit",
        "tags": TAG_UNFINISHED,
        "description": NOTES,
    }
    carried = wanted.carried or CarriedOver(0)
    cards = networks(wanted.bridges, carried._replace(macs={}))
    parameters |= {key: f"{card},link_down=1" for key, card in cards.items()}
    if carried.pool:
        parameters["pool"] = carried.pool
    create_recorded(pve, journal, wanted.node, wanted.disk_storage, parameters)


def _start(pve: Proxmox, node: str, vmid: int) -> str:
    """Why it does not start; empty if it does. Removes it in either case."""
    try:
        pve.start_vm(node, vmid, is_patient=False)
    except TaskFailed as error:
        return error.why
    finally:
        remove_test_vm(pve, node, vmid)
    return ""
