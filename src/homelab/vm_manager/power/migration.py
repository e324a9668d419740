"""Migrates a VM that is off, and unlocks one whose migration was cut off. Source: QemuMigrate.pm."""

import re
from collections.abc import Sequence
from concurrent.futures import Future
from contextlib import suppress

from homelab.context import Context
from homelab.errors import Failed, NodeFailed, join_hints, or_none, run_hint
from homelab.health_checker.findings.stale_locks import is_lock_stale
from homelab.health_checker.vms.migrations import MAX_LOG_LINES, NEW_NAME
from homelab.model import DAY_S, VmFacts
from homelab.model.proxmox import MIGRATE_TASK
from homelab.model.sizes import format_bytes, parse_size
from homelab.planning.servers.replicas import is_migrating
from homelab.runtime.clock import Wait, wait_while
from homelab.runtime.invocation import command
from homelab.runtime.thread_pool import ThreadPool
from homelab.state import vm_notes
from homelab.vm_manager.power.downtime import VmDowntime

TIMEOUT_S = 7 * DAY_S
"""A copy takes as long as its size demands, and Proxmox cannot be asked to end it sooner without losing the work."""
FOUND_DISK = re.compile(r"found (?:local|generated) disk '")
COPIED = re.compile(r"(\d+) bytes \(.*\) copied, |\s([\d.]+[KMGT])\s+\S+@__migration__")
"""dd logs `1073741824 bytes (1.1 GB, 1.0 GiB) copied, 9 s, 119 MB/s`.

ZFS logs `12:00:01   1.23G   rpool/data/vm-100-disk-0@__migration__`.
"""


def migrate(context: Context, steps: VmDowntime, target: str, storage: str, *, as_root: bool) -> None:
    """Copy the VM to `target`, and leave `steps` with it there. `storage` takes all local disks, unless it is empty.

    Raises NodeFailed if the VM has stayed on its host, where it is then started again, or if that host is lost.
    """
    pve, vm = context.pve, steps.vm

    # Over SSH, the request lasts as long as the copy. This thread has to stay free to renew the lock.
    pool = ThreadPool()
    request = pool.submit(pve.migrate_vm, vm.node, vm.vmid, target, storage, timeout_s=TIMEOUT_S, as_root=as_root)
    pool.dismiss()
    wait = Wait(f"the copy of {vm.title} to {target}", TIMEOUT_S, context.clock)
    wait_while(lambda: "it is still in progress" if _follow(context, vm, target, request) else "", wait)

    failure = None
    try:
        request.result()
    except Failed as error:  # the task also fails if only its cleanup does, so the VM's place decides
        failure = error

    if failure and not or_none(lambda: pve.vm_config(target, vm.vmid)):
        _start_on_old_host(context, steps, failure)
        raise NodeFailed(f"{vm.title} was not moved, and runs on {vm.node} again", str(failure), failure.cure)

    steps.node = steps.node._replace(name=target, migrated_from=steps.node.home)
    steps.vm = vm._replace(node=target)
    _unlock_if_cut_off(context, steps.reload())


def _follow(context: Context, vm: VmFacts, target: str, request: Future[None]) -> bool:
    """Renew the lock and show the progress. Return whether the copy may still be running."""
    has_answer = request.done()
    with suppress(Failed):  # the copy goes on, and the request ends by itself if the host is gone
        context.cluster_lock.confirm()
        for task in context.pve.tasks(vm.node, vmid=vm.vmid, kind=MIGRATE_TASK, is_active=True):
            log = context.pve.task_log(vm.node, task.upid, limit=MAX_LOG_LINES)
            context.report.progress(describe_progress(log, target))
            return True
    return not has_answer


def describe_progress(log: Sequence[str], target: str) -> str:
    """Return how far the migration with this task log has got."""
    disk_count, done_count, copied_bytes = 0, 0, 0
    for line in log:
        if FOUND_DISK.search(line):
            disk_count += 1
        elif NEW_NAME.search(line):
            done_count, copied_bytes = done_count + 1, 0
        elif copied := COPIED.search(line):
            copied_bytes = parse_size(copied[1] or copied[2])

    if not disk_count:
        return f"preparing the copy to {target}"
    if done_count >= disk_count:
        return f"handing it over to {target}"
    amount = f", {format_bytes(copied_bytes)} so far" if copied_bytes else ""
    return f"copying disk {done_count + 1} of {disk_count} to {target}{amount}"


def _start_on_old_host(context: Context, steps: VmDowntime, failure: Failed) -> None:
    """Bring the VM back after a failed copy. Raises NodeFailed with both causes if that fails too."""
    vm = steps.vm
    try:
        _unlock_if_cut_off(context, steps.reload())
        steps.power_on()
        steps.wait_until_back()
    except Failed as error:
        cure = join_hints(
            run_hint(f"Its disks are still on {vm.node}. Once that host works, run:", command("start", vm.config.name)),
            run_hint(f"If {vm.node} is gone for good, run:", command("recover")),
        )
        raise NodeFailed(f"{vm.title} was not moved, and is down", f"{failure}; {error}", cure) from error


def unlock_interrupted_moves(context: Context) -> None:
    """Unlock the VMs whose host has gone down during a move. Only a locked VM costs requests."""
    names = {block.vm_name for block in context.config.nodes_in_run}
    for row in context.pve.listed_vms:
        if row.lock == "migrate" and row.name.lower() in names and not context.is_dry_run:
            with suppress(Failed):  # the command then reports the lock
                _unlock_if_cut_off(context, context.pve.vm(row.node, row.vmid))


def _unlock_if_cut_off(context: Context, vm: VmFacts) -> None:
    """Remove the lock of homelab's own migration if no task is behind it. Raises Failed.

    Just before Proxmox hands the VM over, it writes the disks' new names. On the old host, those may mean other disks.
    At least one of them is then missing there, and the lock stays.
    """
    downtime = vm_notes.read(vm.config).downtime
    if not (is_migrating(vm) and downtime and downtime.moves_to and is_lock_stale(context, vm)):
        return
    volumes = [disk.volume for disk in vm.config.disks]
    if context.pve.missing_disks(vm.node, vm.vmid, volumes) == ():
        context.pve.unlock_vm(vm.node, vm.vmid)
        context.report.note(f"Unlocked {vm.title}, whose move to {downtime.moves_to} was cut off.")
