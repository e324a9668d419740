"""Completes or cleans up writes to Proxmox that earlier runs left unfinished, before the nodes are examined."""

from __future__ import annotations

import logging
import re
import shlex
from collections.abc import Callable, Collection

from homelab.clients.proxmox.client import Proxmox
from homelab.context import Context
from homelab.context.trust import Questions
from homelab.errors import HomelabError, NodeFailed, NotThere, Problem, Unreachable
from homelab.model import CREATE_TASKS, TAG_UNFINISHED, Creation, TaskRow, VmConfig
from homelab.runtime.invocation import command
from homelab.state import destroyed, restore_progress
from homelab.state.journal import Intent, Journal, creation_of, is_being_destroyed


def settle_earlier_runs(context: Context) -> None:
    """Finish the writes that earlier runs left unfinished. Raises HomelabError if no run is allowed now."""
    check_run_allowed(context)
    if context.journal.unfinished() and not context.is_dry_run:
        with context.report.at_work(text="finishing what earlier runs began"):
            finish_earlier_writes(context)


def finish_earlier_writes(context: Context) -> None:
    """Wait for writes that are still going on, and clean up after interrupted ones, on the nodes of this run.

    A write that cannot be finished, for example since the node does not answer, is left for the next run.
    """
    config = context.config
    report = context.report
    nodes = {node.name for node in config.nodes_in_run}
    due = [intent for intent in context.journal.unfinished() if intent.node in nodes]
    if due:
        context.marker.acquire()
    for intent in due:
        try:
            _finish(context, intent)
        except HomelabError as error:
            what = f"{describe(intent)}, begun by an earlier run, is not finished yet"
            report.progress(f"{intent.node}: {what}: {error}")
    configured = {node.name for node in config.nodes} | {node.name for node in config.dropped}
    warn_of_removed_nodes(context.pve, context.journal, report.warn, configured)


def check_run_allowed(context: Context) -> None:
    """Raise HomelabError during a `restore` or `destroy`, and after a `destroy` that is complete.

    In the last case the user can say on a terminal that the VMs are to be made anew.
    """
    refusal = refusal_of_runs(context)
    if refusal is None:
        return
    questions = Questions(context.report)
    is_broken_off = is_being_destroyed(context.journal) or restore_progress.unfinished_file(context.journal)
    may_ask = questions.can_be_asked and not context.is_dry_run and not is_broken_off
    if not (may_ask and questions.agreed([f"{refusal.why}."], "Make them anew?")):
        raise HomelabError(*refusal)
    destroyed.forget(context.folder)


def refusal_of_runs(context: Context) -> Problem | None:
    """Why runs do nothing since a `restore` or `destroy`; None if they work."""
    if is_being_destroyed(context.journal):
        cure = f"to go on with it: {command('destroy')}; to keep what is left: {command('destroy --keep-rest')}"
        return Problem("nothing was done", "an earlier homelab destroy was broken off", cure)
    if (file := restore_progress.unfinished_file(context.journal)) and not context.config.request.is_restore:
        go_on = command("restore", shlex.quote(file))
        cure = f"to go on with it: {go_on}; only to give that cluster up: {command('forget-cluster')}"
        return Problem("nothing was done", "an earlier homelab restore is not finished", cure)
    if destroyed.is_noted(context.folder):
        cure = f"to begin anew: {command('init')}"
        if context.config.request.is_unattended:
            cure += "; else remove the timer or the line in a crontab that starts this run"
        return Problem("nothing was done", "homelab destroy has deleted the VMs of this home", cure)
    return None


# --- writes without a recorded result ---------------------------------------------------------------------------------


logger = logging.getLogger(__name__)

WAIT_S = 900
LEAST_WAIT_S = 60.0
"""For a task that is older than WAIT_S: one that hangs for days delays each run by no more."""
CREATION = re.compile(r"POST /nodes/[^/]+/qemu")
ANOTHER_DISK = re.compile(r"POST /nodes/[^/]+/qemu/\d+/config")
FILE = re.compile(r"upload of (?P<volume>\S+)")
FILE_TASKS = frozenset({"imgcopy", "download"})
"""Tasks that write a file to a storage."""
CREATE_TASK = "qmcreate"
MAX_CLOCK_DIFFERENCE_S = 300


def _finish(context: Context, intent: Intent) -> None:
    pve = context.pve
    pve.link(intent.node)
    _wait(context, intent)
    if CREATION.fullmatch(intent.what):
        _clean(pve, intent.node, pve.remove_key_files)
        _remove_failed_creation(context, intent)
    elif ANOTHER_DISK.fullmatch(intent.what):
        _remove_cut_off_import(context, intent)
    elif file := FILE.fullmatch(intent.what):
        _clean(pve, intent.node, lambda node: pve.remove_parts(node, file["volume"]))
    context.journal.end(intent.number, "looked after")


def _wait(context: Context, intent: Intent) -> None:
    """Wait until no Proxmox task of this write is running; raises TimedOut."""
    if not is_busy(context.pve, intent):
        return
    context.report.progress(f"{intent.node}: waiting for {describe(intent)}, begun by an earlier run")
    what = f"{describe(intent)} on {intent.node}"
    context.pve.wait_while(lambda: is_busy(context.pve, intent), what, _wait_s(context, intent))


def _wait_s(context: Context, intent: Intent) -> float:
    return max(LEAST_WAIT_S, intent.at + WAIT_S - context.journal.now)


def _clean(pve: Proxmox, node: str, remove: Callable[[str], None]) -> None:
    """Remove leftover files, which only root can do over SSH; skipped if the node does not answer there."""
    try:
        pve.root(node)
    except Unreachable:
        return
    remove(node)


def _remove_failed_creation(context: Context, intent: Intent) -> None:
    """Remove a half-created VM and its volumes.

    Only if the node's task list proves that this write created it: the VMID may have been reused since.
    """
    pve = context.pve
    node = intent.node
    vmid = intent.vmid
    if not is_created_by(pve, intent):
        return
    if is_half_created(pve, node, vmid):
        why = "since an earlier run was interrupted"
        context.report.progress(f"{node}: VM {vmid} is only half created, {why}; removing it")
        pve.unlock_vm(node, vmid)
        pve.delete_vm(node, vmid)
    creation = creation_of(context.journal, node, vmid)
    if creation:
        free_volumes(pve, creation)


def _remove_cut_off_import(context: Context, intent: Intent) -> None:
    """Remove the volume of a new system disk whose import was cut off, as when its host went down: no VM names it."""
    pve = context.pve
    node = intent.node
    vmid = intent.vmid
    creation = creation_of(context.journal, node, vmid)
    if creation is None or pve.has_snapshots(node, vmid) or not _unnamed_disks(pve, creation):
        return
    pve.wait_while(lambda: pve.is_being_changed(node, vmid), f"{describe(intent)} on {node}", _wait_s(context, intent))
    for volume in _unnamed_disks(pve, creation):
        context.report.progress(f"{node}: removing {volume}, a system disk that is only half written")
        pve.free_volume(node, volume)


def _unnamed_disks(pve: Proxmox, creation: Creation) -> list[str]:
    """The new volumes that the VM's config does not name: an import names its volume only when it has ended."""
    configs = [pve.vm_config(creation.node, creation.vmid, is_current=is_current) for is_current in (False, True)]
    named = {drive.volume for config in configs for drive in config.drives}
    return [volume for volume in _own_disks(pve, creation) if volume not in named]


def is_busy(pve: Proxmox, intent: Intent) -> bool:
    """Is a task still running that belongs to this write?"""
    if intent.upid and pve.is_running(intent.node, intent.upid):
        return True
    if intent.vmid:
        return bool(pve.tasks(intent.node, vmid=intent.vmid, is_active=True))
    active = pve.tasks(intent.node, is_active=True)
    return any(task.kind in FILE_TASKS and began_with(task, intent) for task in active)


def is_created_by(pve: Proxmox, intent: Intent) -> bool:
    """Did this write create the VM that has the VMID now? The newest creation task of that VMID tells."""
    tasks = [task for task in pve.tasks(intent.node, vmid=intent.vmid) if task.kind in CREATE_TASKS]
    newest = max(tasks, key=lambda task: task.start_time, default=None)
    if newest is None or newest.kind != CREATE_TASK:
        return False
    return newest.upid == intent.upid if intent.upid else began_with(newest, intent)


def began_with(task: TaskRow, intent: Intent) -> bool:
    """Did the task start at the time of the write, within MAX_CLOCK_DIFFERENCE_S?"""
    return abs(task.start_time - intent.at) <= MAX_CLOCK_DIFFERENCE_S


CHANGES = {"qemu": "creation", "start": "start", "stop": "stop", "shutdown": "shutdown", "download-url": "download"}
"""What is done to a VM or storage by a request whose path ends so."""


def describe(intent: Intent) -> str:
    """The write in words, such as "creation of VM 100"."""
    method, _, path = intent.what.partition(" ")
    if not path.startswith("/"):
        return intent.what
    change = "deletion" if method == "DELETE" else CHANGES.get(path.rpartition("/")[2], "change")
    return f"{change} of VM {intent.vmid}" if intent.vmid else f"{change} of a file"


def is_half_created(pve: Proxmox, node: str, vmid: int) -> bool:
    """Does the VM's config contain only the creation lock? That is left if the node goes down during the creation."""
    try:
        return _has_only_lock(pve.vm_config(node, vmid))
    except NotThere:
        return False


def _has_only_lock(config: VmConfig) -> bool:
    return dict(config.values) == {"lock": "create"}


def refuse_if_half_created(pve: Proxmox, journal: Journal, node: str) -> None:
    """Raise NodeFailed if an earlier run left a half-created VM that could not be removed.

    A dry run removes nothing, so it only fails if a real run could not remove the VM either.
    """
    creations = (intent for intent in journal.unfinished() if intent.node == node and CREATION.fullmatch(intent.what))
    vmids = (intent.vmid for intent in creations if is_created_by(pve, intent))
    vmid = next((vmid for vmid in vmids if is_half_created(pve, node, vmid)), None)
    if vmid is None:
        return
    try:
        pve.root(node)
        why = "it could not be removed"
        if journal.is_read_only:
            return
    except Unreachable as error:
        why = f"only root over SSH can unlock it: {error}"
    # by the time that somebody types this, the VMID may be that of another VM
    delete = f"qm config {vmid} | grep -q '^lock: create' && qm unlock {vmid} && qm destroy {vmid}"
    raise NodeFailed(
        f"{node}: VM {vmid} is only half created",
        f"an earlier run was interrupted, the VM is locked (create), and {why}",
        f"on {node}: {delete}; or make SSH to {node} work; then run again",
    )


# --- nodes that were removed from .env --------------------------------------------------------------------------------


def warn_of_removed_nodes(
    pve: Proxmox, journal: Journal, warn: Callable[[str], None], configured: Collection[str]
) -> None:
    """Warn of unfinished writes on nodes that are not among the `configured` ones. Changes nothing in Proxmox.

    Warns in every run until nothing is left; of a file only once, since the API does not list partial files.
    """
    for intent in journal.unfinished():
        if intent.node in configured:
            continue
        try:
            is_member = intent.node in pve.member_names()
            left = _leftovers(pve, journal, intent) if is_member else ""
        except HomelabError as error:
            left = f"it cannot be checked: {error}; this ends when the node answers, or has left the cluster"
        if left:
            what = f"an earlier run did not finish {describe(intent)}, and the node is no longer in .env"
            warn(f"{intent.node}: {what}: {left}")
        if not left or FILE.fullmatch(intent.what):
            journal.end(intent.number, "no node of ours any more")


def _leftovers(pve: Proxmox, journal: Journal, intent: Intent) -> str:
    """What the write left on the node, with the command to remove it; empty if nothing."""
    node = intent.node
    vmid = intent.vmid
    if file := FILE.fullmatch(intent.what):
        volume = file["volume"]
        return f"a part of the file may be left; on {node}: ls -A $(dirname $(pvesm path {volume}))"
    if is_busy(pve, intent):
        return f"a task still works on it; wait for it to end: pvesh get /nodes/{node}/tasks --source active"
    if not vmid:
        return ""
    try:
        config = pve.vm_config(node, vmid)
    except NotThere:
        return _leftover_volumes(pve, journal, intent)
    if config.values.get("lock") == "create" or TAG_UNFINISHED in config.tags:
        return f"the VM is not finished; set NODE_n={node} and run again"  # it may be a member of k3s already
    return ""


def _leftover_volumes(pve: Proxmox, journal: Journal, intent: Intent) -> str:
    creation = creation_of(journal, intent.node, intent.vmid)
    if creation is None or not CREATION.fullmatch(intent.what):
        return ""
    left = _own_disks(pve, creation)
    return f"it left disks; on {intent.node}: " + "; ".join(f"pvesm free {one}" for one in left) if left else ""


def free_volumes(pve: Proxmox, creation: Creation) -> None:
    """Remove the volumes of a failed creation, unless its VMID is in use. Logs a warning if that fails."""
    try:
        if any(row.vmid == creation.vmid for row in pve.cluster_vms()):
            return
        for volume in _own_disks(pve, creation):
            pve.free_volume(creation.node, volume)
    except HomelabError as error:
        logger.warning(
            "%s: volumes of VMID %s may be left on %s: %s; pvesm list %s --vmid %s shows them, pvesm free VOLUME "
            "removes one", creation.node, creation.vmid, creation.storage, error, creation.storage, creation.vmid
        )  # fmt: skip


def _own_disks(pve: Proxmox, creation: Creation) -> list[str]:
    """What is left of the creation on its storage; none if it is unknown what was there before."""
    rows = pve.disks_of_vm(creation.node, creation.storage, creation.vmid) or ()
    return [row.volume for row in rows if creation.found is not None and row.volume not in creation.found]
