"""What the test does in Proxmox itself: the damage that homelab has to repair, and the final cleanup."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager, redirect_stderr, redirect_stdout, suppress
from pathlib import PurePosixPath

from acceptance_run import store
from acceptance_run.driver import Driver, Result
from acceptance_run.result import Skipped
from acceptance_run.workspace import Workspace
from homelab import config
from homelab.clients.proxmox import backups, nightly_unit
from homelab.context import Context, opened
from homelab.errors import Failed, NotThere, Problem
from homelab.model import RESTORE_TASK, VmFacts
from homelab.model.settings import Role
from homelab.operations.destroy import storage_files
from homelab.operations.destroy.inventory import create_k3s_manager, take_inventory
from homelab.operations.destroy.storage_files import StorageFile
from homelab.report import Report
from homelab.vm_manager.unfinished_writes import finish_earlier_writes
from homelab.volume_backups.archive_reader import ArchiveReader
from homelab.volume_backups.host_access import reach
from homelab.volume_backups.place_reader import PlaceReader

RESTORE_TIMEOUT_S = 3600


@contextmanager
def connect(driver: Driver, title: str, *, is_dry_run: bool = True) -> Iterator[Context]:
    """Connect to the host with the throwaway cluster's settings. Messages go to the log. Raises Failed."""
    workspace = driver.workspace
    log = driver.log
    log.begin(title)
    settings = config.load(workspace.env_file, workspace.via)
    with (
        redirect_stdout(log.file),
        redirect_stderr(log.file),
        opened(settings, workspace.via, Report(), driver.clock, is_dry_run=is_dry_run) as context,
    ):
        if problem := context.unreached.get(context.config.nodes[0].name):
            raise Failed(*problem)
        yield context


def change(driver: Driver, title: str, work: Callable[[Context], Result]) -> Result:
    """Do work that writes to Proxmox, under the same locks as a run of homelab."""

    def connect_and_work() -> Result:
        with connect(driver, title, is_dry_run=False) as context:
            try:
                return work(context)
            except Skipped as error:  # the context would report an exception that it does not know as a bug
                skipped = error
        raise skipped

    return driver.when_unlocked(connect_and_work)


def find_vms(context: Context) -> dict[str, VmFacts]:
    """Return the test's VMs that exist, by role. Both the VMID and the name must match."""
    hosts = {row.vmid: row.node for row in context.pve.cluster_vms()}
    found = {}
    for block in context.config.nodes:
        assert block.vmid is not None
        try:
            vm = context.pve.vm(hosts.get(block.vmid, block.name), block.vmid)
        except NotThere:
            continue
        if vm.config.name == block.vm_name:
            found[block.role.value] = vm
    return found


def require_vm(context: Context, role: str) -> VmFacts:
    """Return the server's or the agent's VM. Raises Failed if it is missing."""
    if vm := find_vms(context).get(role):
        return vm
    raise Failed(f"cannot find the VM of the {role}", "Proxmox has none with its VMID and its name")


def delete_vm(context: Context, vm: VmFacts) -> None:
    """Stop the VM and delete it with its disks, without telling k3s."""
    if vm.is_locked_by_creation:
        context.pve.unlock_vm(vm.node, vm.vmid)
    if vm.status.status != "stopped":
        context.pve.stop_vm(vm.node, vm.vmid)
    context.pve.delete_vm(vm.node, vm.vmid)


def would_destroy_more(context: Context) -> bool:
    """Return whether `homelab destroy` would delete or change something that this test did not create.

    If it sees no VM of another cluster, it takes every cloud image and every clone of a VM for its own.
    """
    inventory = take_inventory(context, create_k3s_manager(context))
    own_vmids = {vm.vmid for vm in find_vms(context).values()}
    has_other_vms = any(vm.vmid not in own_vmids for vm in inventory.covered)
    return has_other_vms or not all(_is_own_image(context, file) for file in inventory.files)


def delete_leftovers(workspace: Workspace, context: Context) -> None:
    """Delete the test's VMs, archives, store and image, in whatever state they are, and its lock. Raises Failed."""
    context.cluster_lock.note_pools(context.pve.resources().pools)
    finish_earlier_writes(context)
    if context.journal.list_unanswered_writes():
        raise Failed("cannot delete everything yet", "a Proxmox task of the test has not ended")
    host = context.config.nodes[0].home
    if context.pve.has_root(host):  # otherwise the test has made no backup of a VM
        _delete_vm_backup(context, host)
    for vm in find_vms(context).values():
        delete_vm(context, vm)
    store.remove(context, workspace)
    storages = storage_files.list_usable_storages(context, host)
    for file in [storages] if isinstance(storages, Problem) else storage_files.find_files(context, {host: storages}):
        if isinstance(file, Problem):
            raise Failed(*file)
        if _is_own_image(context, file):
            storage_files.delete_file(context, file)


def _delete_vm_backup(context: Context, host: str) -> None:
    """End the backup or the restore of the agent's VM, and delete what either has left."""
    pve = context.pve
    block = next(block for block in context.config.nodes if block.role is Role.AGENT)
    vmid = block.vmid
    assert vmid is not None
    context.cluster_lock.acquire()
    _delete_failed_restore(context, host, vmid)

    if vm := find_vms(context).get("agent"):
        was_cancelled = pve.cancel_nightly_backup(host, vmid)
        if was_cancelled or pve.remove_stale_backup_lock(host, vmid):
            _delete_partial_archive(context, vm)

    for row in backups.list_backups(pve, host, vmid).rows:
        saved = pve.backup_config(host, row.volume)
        if saved and saved.name == block.vm_name and nightly_unit.parse_archive_name(row.volume):
            pve.delete_volume(host, row.volume, as_root=True)


def _delete_partial_archive(context: Context, vm: VmFacts) -> None:
    for place in PlaceReader(ArchiveReader(context)).list_places():
        if place.storage.host == vm.node:
            reach(context, vm.node).change(["rm", "-f", f"{place.folder}/{nightly_unit.format_partial_name(vm)}"])


def _delete_failed_restore(context: Context, host: str, vmid: int) -> None:
    """Wait for qmrestore, and delete the VM without a name or a disk that it leaves if it fails."""
    pve = context.pve

    def is_restoring() -> bool:
        return bool(pve.tasks(host, vmid=vmid, kind=RESTORE_TASK, is_active=True))

    pve.wait_while(is_restoring, "the restore of the agent's VM", RESTORE_TIMEOUT_S)
    if not pve.tasks(host, vmid=vmid, kind=RESTORE_TASK):
        return
    with suppress(NotThere):
        left = pve.vm_config(host, vmid)
        if not (left.name or left.drives):
            pve.unlock_vm(host, vmid)
            pve.delete_vm(host, vmid)


def _is_own_image(context: Context, file: StorageFile) -> bool:
    image = storage_files.IMAGE.fullmatch(file.volume)
    return image is not None and image["name"] == PurePosixPath(context.config.image.name).stem
