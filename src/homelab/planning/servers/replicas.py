"""Recognizes a server that runs from a replica of its disks, as after a failover by Proxmox HA. Pure.

Moving a VM's configuration to the host of its replica changes no vmgenid. Only the change of hosts shows, so homelab
gives such a VM the mark of a restored one itself.
"""

from collections.abc import Iterable

from homelab.model import START_TASK, STOP_TASKS, K3sFacts, TaskRow, VmFacts, VmRecord
from homelab.model.history import REPLICA_OF
from homelab.model.proxmox import MIGRATE_TASK, StorageUsage
from homelab.model.settings import ZONE_LABEL
from homelab.planning.specification.data_disk import find_data_drive, has_restored_data_disk, uses_data_disk
from homelab.state.records.server_hosts import LastHost

MOVED_WITH_ERRORS = "migration problems"


def find_former_host(vm: VmFacts, last: LastHost | None, k3s_facts: K3sFacts, hosts: Iterable[str]) -> str:
    """Return the host on which runs last saw the VM, or "" if that is unknown or its present host.

    `last` is what this machine remembers. The zone label of the VM's Node also shows what other machines have seen.
    """
    member = k3s_facts.node_of(vm)
    zone = member.labels.get(ZONE_LABEL, "") if member else ""
    if zone == vm.node:  # a run has already seen the VM on this host
        return ""
    if last is None:
        return zone if zone in hosts else ""
    return last.host if last.host != vm.node and last.generation == vm.config.generation else ""


def could_be_replica(vm: VmFacts, k3s_facts: K3sFacts, storages: Iterable[StorageUsage]) -> bool:
    """Return whether the VM is one of several servers, has its etcd data on a local disk, and is not marked yet."""
    drive = find_data_drive(vm.config)
    if drive is None or not uses_data_disk(vm.config) or has_restored_data_disk(vm.config) or is_migrating(vm):
        return False
    is_local = not any(storage.is_shared for storage in storages if storage.name == drive.storage)
    return is_local and k3s_facts.knows_as_server(vm) and k3s_facts.is_shared_by(vm)


def is_migrating(vm: VmFacts) -> bool:
    return vm.status.lock == "migrate"


def has_migrated_away(tasks: Iterable[TaskRow]) -> bool:
    """Return whether a migration has taken the VM from a host since it last started there. The newest task is first."""
    last = next((task for task in tasks if task.kind == START_TASK or has_moved_vm(task)), None)
    return last is not None and last.kind == MIGRATE_TASK


def find_lasting_start(tasks: Iterable[TaskRow]) -> TaskRow | None:
    """Return the VM's last start on a host, unless it has stopped or left since. The newest task is first."""
    last = next((task for task in tasks if task.kind in (START_TASK, *STOP_TASKS) or has_moved_vm(task)), None)
    return last if last and last.kind == START_TASK and last.succeeded else None


def has_moved_vm(task: TaskRow) -> bool:
    return task.kind == MIGRATE_TASK and (task.succeeded or task.exit_status == MOVED_WITH_ERRORS)


def with_replica_mark(record: VmRecord, former_host: str) -> VmRecord:
    """Return the record with a generation that no vmgenid equals, so that every version takes the VM for restored."""
    mark = f"{REPLICA_OF}{former_host}"
    return record._replace(
        data_disk=record.data_disk and record.data_disk._replace(generation=mark),
        unfinished_rebuild=record.unfinished_rebuild and record.unfinished_rebuild._replace(generation=mark),
    )
