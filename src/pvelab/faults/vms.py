"""Faults of VMs, disks and tasks at the level of Proxmox."""

from __future__ import annotations

from typing import TYPE_CHECKING

from pvelab.catalogue import Catalogue, UnknownChoice
from pvelab.faults import primitives
from pvelab.proxmox import workers
from pvelab.proxmox.responses import ApiError, Caller
from pvelab.proxmox.rules import power, storages, volume_names, volumes, vzdump
from pvelab.proxmox.rules.backups import Archive
from pvelab.shell.files import Mounted
from pvelab.spec import DAY_S, GIB

if TYPE_CHECKING:
    from pvelab.guest.disks import DataDisk
    from pvelab.proxmox.state import Task, Vm
    from pvelab.site import Site

FAULTS = Catalogue("fault")
UNKNOWN_STATES = ("io-error", "internal-error", "guest-panicked", "prelaunch")


@FAULTS.add("vm-state")
def vm_state(site: Site, vmid: int, state: str = "io-error") -> None:
    """QEMU reports a state in which the health of a VM is unknown, until someone resumes or stops the VM.

    state: io-error, internal-error, guest-panicked or prelaunch.
    """
    if state not in UNKNOWN_STATES:
        raise UnknownChoice(f"state={state}: give {', '.join(UNKNOWN_STATES)}")
    vm = site.world.vms.get(int(vmid))
    if vm is None or not vm.is_running:
        raise UnknownChoice(f"vmid={vmid}: no such VM runs")
    site.world.guests.pause(vm)
    vm.qmp = state


@FAULTS.add("oom-kill")
def oom_kill(site: Site, vmid: int) -> None:
    """The OOM killer of its host ends a running VM. That leaves no task, only lines in the host's log."""
    vm = site.world.vms.get(int(vmid))
    if vm is None or not vm.is_running:
        raise UnknownChoice(f"vmid={vmid}: no such VM runs")
    power.switch_off(site.world, vm)
    node = site.world.nodes[vm.node]
    unit = f"{vm.vmid}.scope"
    for text in ("A process of this unit has been killed by the OOM killer.", "Failed with result 'oom-kill'."):
        node.unit_log.append((node.clock.now() + node.clock_skew_s, unit, f"{unit}: {text}"))


@FAULTS.add("bad-config")
def bad_config(site: Site, option: str, value: str = "", vmid: int = 0, effect: str = "start") -> None:
    """A VM fails whenever it is started with a Proxmox option, or with one value of it, such as memory 8192.

    effect: start (QEMU exits) or boot (the guest hangs). Without vmid, this applies to every VM.
    """
    if effect not in ("start", "boot"):
        raise UnknownChoice(f"effect={effect}: give start or boot")
    hook = f"fails_{effect}"
    before = getattr(site.world.hooks, hook)

    def is_hit(vm: Vm) -> bool:
        return int(vmid) in (0, vm.vmid) and option in vm.config and str(value) in ("", vm.config[option])

    setattr(site.world.hooks, hook, lambda vm: is_hit(vm) or before(vm))
    site.repairs.append(lambda: setattr(site.world.hooks, hook, before))


@FAULTS.add("device-unplugged")
def device_unplugged(site: Site, node: str, mapping: str) -> None:
    """A node loses the device or directory of a resource mapping. A VM that has it keeps running, but cannot start."""
    if node not in site.world.nodes:
        raise UnknownChoice(f"no node {node!r}; there are: {', '.join(site.world.nodes)}")
    if not mapping:
        raise UnknownChoice("mapping=: give the name of a resource mapping")
    unplugged = site.world.nodes[node].unplugged
    unplugged.add(mapping)
    site.repairs.append(lambda: unplugged.discard(mapping))


@FAULTS.add("task-runs")
async def task_runs(site: Site, node: str, kind: str, vmid: int) -> None:
    """Another user's task for a VMID, such as vzdump or qmrestore, runs on a node and never finishes."""
    if node not in site.world.nodes:
        raise UnknownChoice(f"no node {node!r}; there are: {', '.join(site.world.nodes)}")

    async def work(_task: Task) -> workers.Steps:
        while True:
            yield DAY_S

    job = workers.Job(site.world.nodes[node], kind, str(vmid), Caller("root@pam"))
    task = site.world.tasks[await workers.begin(site.world, job, work)]
    site.repairs.append(lambda: workers.cut_off(site.world, task))


@FAULTS.add("backup-job")
async def backup_job(site: Site, node: str, seconds: float = 600.0, vmids: str = "") -> None:
    """A backup job for all guests of a node, or for `vmids` (separated by +), is busy with an unmanaged guest.

    If another backup runs on the node, the job first waits for it, for at most three hours.
    """
    if node not in site.world.nodes:
        raise UnknownChoice(f"no node {node!r}; there are: {', '.join(site.world.nodes)}")

    async def work(task: Task) -> workers.Steps:
        for delay_s in vzdump.wait_for_lock(site.world, task):
            yield delay_s
        guests = vmids.replace("+", " ") or "--all 1"
        task.log.append(f"INFO: starting new backup job: vzdump {guests} --storage local --mode snapshot")
        yield float(seconds)

    job = workers.Job(site.world.nodes[node], "vzdump", "", Caller("root@pam"))
    task = site.world.tasks[await workers.begin(site.world, job, work)]
    site.repairs.append(lambda: workers.cut_off(site.world, task))


@FAULTS.add("bulk-shutdown")
async def bulk_shutdown(site: Site, node: str, seconds: float = 180.0) -> None:
    """A node shuts down all of its guests, as it does before a reboot. The slowest of them takes `seconds`."""
    world = site.world
    if node not in world.nodes:
        raise UnknownChoice(f"no node {node!r}; there are: {', '.join(world.nodes)}")
    job = workers.Job(world.nodes[node], "stopall", "", Caller("root@pam"))

    async def work(_task: Task) -> workers.Steps:
        for vm in [vm for vm in world.vms.values() if vm.node == node and vm.is_running]:
            asked = {"vmid": str(vm.vmid), "timeout": "180", "forceStop": "1"}
            await power.shutdown(world, job.node, asked, job.caller)
        yield float(seconds)

    task = world.tasks[await workers.begin(world, job, work)]
    site.repairs.append(lambda: workers.cut_off(world, task))


@FAULTS.add("backup-begins")
async def backup_begins(site: Site, vmid: int) -> None:
    """Proxmox starts to back up a VM to `local`, and locks the VM meanwhile. Use slow-tasks to prolong the backup."""
    vm = site.world.vms.get(int(vmid))
    if vm is None:
        raise UnknownChoice(f"vmid={vmid}: no such VM")
    await vzdump.back_up(site.world, site.world.nodes[vm.node], {"vmid": str(vmid)}, Caller("root@pam"))


@FAULTS.add("backup-killed")
def backup_killed(site: Site, node: str) -> None:
    """The oldest vzdump of a node is killed. It leaves the VM's lock, its fleecing images and its temporary file."""
    running = (task for task in site.world.tasks.values() if task.is_running and task.type == "vzdump")
    task = next((task for task in running if task.node == node), None)
    if task is None:
        raise UnknownChoice(f"node={node}: no backup runs there")
    workers.cut_off(site.world, task)


@FAULTS.add("backup-damaged")
def backup_damaged(site: Site, node: str, volume: str, verified: int = 1) -> None:
    """A backup, such as local:backup/NAME, cannot be restored. Its configuration can still be read.

    verified: with 1, it is listed as having failed its verification, as on a Proxmox Backup Server.
    """
    world, host = site.world, site.world.nodes[site.spec.node(node).name]
    try:
        volumes.require(world, host, volume)
    except ApiError as error:
        raise UnknownChoice(f"volume={volume}: {error.reason}") from None
    name, file = volume_names.split(volume)
    storage = storages.find(world, name)
    path = volume_names.path(storage, file)
    intact = host.files.content(path) if host.files.is_file(path) else None
    if not isinstance(intact, Archive):
        raise UnknownChoice(f"volume={volume}: it is not the backup of a VM")

    entry, mark = host.files.entry(path), (storages.key(storage, host), volume)
    entry.content = Archive(intact.config, intact.firewall, intact.disks, intact.compression, is_damaged=True)
    site.repairs.append(lambda: setattr(entry, "content", intact))
    if int(verified):
        world.failed_verifications.add(mark)
        site.repairs.append(lambda: world.failed_verifications.discard(mark))


@FAULTS.add("slow-tasks")
def slow_tasks(site: Site, kind: str, seconds: float) -> None:
    """Each step of the tasks of one kind (qmcreate, qmstart, download...) takes `seconds` longer."""
    hooks = site.world.hooks
    before = hooks.task_delay_s
    hooks.task_delay_s = lambda task: before(task) + (float(seconds) if task.type == kind else 0.0)
    site.repairs.append(lambda: setattr(hooks, "task_delay_s", before))


@FAULTS.add("slow-imports")
def slow_imports(site: Site, seconds: float) -> None:
    """Copying an image to the disk of a VM takes `seconds`, as on a slow or busy disk."""
    timings, before = site.world.timings, site.world.timings.import_s
    timings.import_s = float(seconds)
    site.repairs.append(lambda: setattr(timings, "import_s", before))


@FAULTS.add("tasks-forgotten")
def tasks_forgotten(site: Site) -> None:
    """The task history of every node is empty, as when newer tasks have pushed out the old ones."""
    ended = [upid for upid, task in site.world.tasks.items() if not task.is_running]
    for upid in ended:
        del site.world.tasks[upid]


@FAULTS.add("disk-stays")
def disk_stays(site: Site, volume: str) -> None:
    """Proxmox cannot remove a volume, such as local:102/vm-102-disk-0.qcow2, because it is in use."""
    site.world.busy_volumes.add(volume)
    site.repairs.append(lambda: site.world.busy_volumes.discard(volume))


@FAULTS.add("no-disk-hotplug")
def no_disk_hotplug(site: Site) -> None:
    """A disk that is added to a running VM remains a pending change until the next start of the VM."""
    site.world.plugs_no_disks = True
    site.repairs.append(lambda: setattr(site.world, "plugs_no_disks", False))


@FAULTS.add("data-disk-unreadable")
def data_disk_unreadable(site: Site, volume: str) -> None:
    """Every read of a data disk fails. blkid sees it as empty, and mount and mkfs.ext4 report the error."""
    disk = _data_on(site, volume)
    disk.is_unreadable = True
    site.repairs.append(lambda: setattr(disk, "is_unreadable", False))


@FAULTS.add("data-disk-damaged")
def data_disk_damaged(site: Site, volume: str) -> None:
    """A data disk fails its file system check, so the next boot leaves it unmounted. `e2fsck -fy` repairs it."""
    disk = _data_on(site, volume)
    disk.has_errors = True
    site.repairs.append(lambda: setattr(disk, "has_errors", False))


@FAULTS.add("data-disk-full")
def data_disk_full(site: Site, volume: str, left: int = 0) -> None:
    """The file system on a disk, such as vmdata:102/vm-102-disk-1.raw, has only the given number of bytes free."""
    files = _data_on(site, volume).files
    if files is None:
        raise UnknownChoice(f"volume={volume}: there is no file system on it")
    primitives.fill_files(site, files, int(left))


def _data_on(site: Site, volume: str) -> DataDisk:
    try:
        return site.guests.data_on(volume)
    except KeyError:
        raise UnknownChoice(f"no disk {volume!r} without a system") from None


@FAULTS.add("disks-filled")
def disks_filled(site: Site, vmid: int, gib: float = 5.0, shrinks_by: float = 1.0) -> None:
    """Each disk of a VM has the given number of GiB of data, which a compressor makes so many times smaller."""
    for volume in (volume for held in site.world.volumes.values() for volume in held.values()):
        if volume.vmid == int(vmid):
            volume.used_bytes = int(float(gib) * GIB)
            volume.shrinks_by = float(shrinks_by)


@FAULTS.add("root-full")
def root_full(site: Site, node: str) -> None:
    """The root file system of a node is full. Its images are on another file system, which has space."""
    files = site.world.nodes[site.spec.node(node).name].files
    root = next(one for one in files.mounted if one.point == "/")
    images = Mounted("/dev/sdb1", "ext4", "/var/lib/vz", 90 * GIB, 0)
    files.mounted.append(images)
    taken_bytes = files.usage("/").available_bytes - 4096
    root.other_bytes += taken_bytes

    def repair() -> None:
        files.mounted.remove(images)
        root.other_bytes -= taken_bytes

    site.repairs.append(repair)


@FAULTS.add("no-login")
def no_login(site: Site, node: str) -> None:
    """No key is authorized for root on a node."""
    keys = site.world.nodes[site.spec.node(node).name].accounts["root"].authorized_keys
    before = list(keys)
    keys.clear()
    site.repairs.append(lambda: keys.extend(before))
