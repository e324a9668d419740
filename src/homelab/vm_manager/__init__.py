"""Plans and carries out what happens to VMs: create, start, replace, delete."""

from homelab.planning.planner import plan
from homelab.vm_manager.delete import delete_vm
from homelab.vm_manager.manager import VmManager

__all__ = ["VmManager", "delete_vm", "plan"]
