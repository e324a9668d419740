"""VMs, clusters and requests that the tests of the planner and its actions share."""

from homelab.errors import Problem
from homelab.model import DataDisk, Facts, K3sFacts, PreviousOs, Rebuild, TaskRow, Verdict
from homelab.model.settings import Request, VmRequest
from homelab.planning.planner import plan
from homelab.planning.specification.data_disk import OPTIONS
from support.changes import replace
from unit.builders import LONG_UP, NOW, STOPPED, VM_CONFIG, config, node_facts, past, vm
from unit.operations.worlds import with_notes

MANUAL = Request()
SCHEDULED = Request(is_unattended=True)
NO_K3S = K3sFacts(is_wanted=False)
K3S_DOWN = K3sFacts(is_wanted=True, problem=Problem("k3s does not respond", "", ""))
STOPPED_BY_USER = replace(
    LONG_UP, last_power_task=TaskRow("UPID:", "qmstop", "107", "me@pve", 1_600_000, 1_600_001, "OK")
)

DATA_VOLUME = "local-zfs:vm-107-disk-1"
DATA_DISK = {"scsi20": f"{DATA_VOLUME},{OPTIONS}"}
NEW_OS_DISK = {"scsi0": "local-zfs:vm-107-disk-2,size=16G", "unused0": "local-zfs:vm-107-disk-0"}
OLD_OS = PreviousOs("local-zfs:vm-107-disk-0", "50G", NOW)


def asking(operation, request=MANUAL):
    """Add an operation for the first VM to the request."""
    return request._replace(vms={1: VmRequest(operation)})


def running(values=None, verdict=Verdict.HEALTHY, **changes):
    """Build a running VM that Proxmox would let a run change."""
    return node_facts(verdict, vm(values), **{"is_changeable": True, **changes})


def noted(node, **fields):
    """Return the node with these fields in the record of its VM's notes."""
    return node._replace(vm=with_notes(node.vm, **fields))


def restored(node):
    """Return the node as it is after its VM and its data disk were restored from a backup."""
    found = vm({**node.vm.config.values, **DATA_DISK, "vmgenid": "after"})._replace(status=node.vm.status)
    return noted(node._replace(vm=found), data_disk=DataDisk(DATA_VOLUME, NOW, "before"))


def half_rebuilt(values=None, *, is_off=False, is_due=False, **of_the_rebuild):
    """Build a VM whose rebuild was interrupted. It still has its old OS disk, unless `values` has NEW_OS_DISK."""
    rebuild = Rebuild(NOW, "scsi0", VM_CONFIG["scsi0"], was_running=True, **of_the_rebuild)
    found = vm(values, **(STOPPED if is_off else {}))
    history = past(unfinished_rebuild=rebuild, is_moving_data_for_rebuild=is_due)
    return noted(node_facts(Verdict.UNFINISHED, found, is_changeable=True, past=history), unfinished_rebuild=rebuild)


def decide(node, *beside, request=MANUAL, k3s=NO_K3S, **policy):
    """Return the plan for the first of these VMs."""
    nodes = (node, *beside)
    return plan(config(*(each.config for each in nodes), request=request, **policy), Facts(nodes, k3s)).nodes[0]
