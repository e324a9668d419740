"""Plans and carries out what happens to VMs: create, start, replace, delete."""

from homelab.vm_manager.delete import delete_vm
from homelab.vm_manager.manager import VmManager
from homelab.vm_manager.planning import plan

__all__ = ["VmManager", "delete_vm", "plan"]
