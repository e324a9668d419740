"""Updates a VM's configuration. Each option first becomes pending, and is then applied if possible."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from math import inf

from pvelab.proxmox import schema, workers
from pvelab.proxmox.formats import split_list
from pvelab.proxmox.responses import ApiError, Caller, WarningLine, bad_parameter, refused
from pvelab.proxmox.rules import cloudinit, configs, disks, drives, pending, replication
from pvelab.proxmox.rules.access import ConfigAccess, only_root
from pvelab.proxmox.rules.drives import UNUSED, Drive
from pvelab.proxmox.rules.volumes import Log
from pvelab.proxmox.state import Node, Task, Vm, World

CONTROL = frozenset(
    {"background_delay", "delete", "digest", "force", "import-working-storage", "node", "revert", "skip_cloud_init",
     "skiplock", "vmid"}
)  # fmt: skip
DELAY_LOOK_S = 1.0
PROXY_TIMEOUT_S = 30.0

Params = Mapping[str, str]


@dataclass(frozen=True, slots=True)
class Change:
    """A checked change of one VM's configuration."""

    vm: Vm
    options: Mapping[str, str]
    drives: Mapping[str, Drive]
    deletions: list[str]
    is_forced: bool
    access: ConfigAccess


async def update(world: World, node: Node, params: Params, caller: Caller) -> Log:
    """PUT config: wait for the VM's lock, apply the change, and return the output. Raises ApiError.

    For callers with a token, who use HTTPS, pveproxy limits the wait.
    """
    log: Log = []
    try:
        patience_s = PROXY_TIMEOUT_S if caller.token else inf
        await workers.carry_out(world, node, int(params["vmid"]), steps(world, node, params, caller, log), patience_s)
    except ApiError as error:
        error.log = log
        raise
    return log


async def begin_update(world: World, node: Node, params: Params, caller: Caller) -> str | None:
    """POST config: start a task. Return its UPID, or None if it succeeds within `background_delay`. Raises ApiError."""
    vmid = _check(world, node, params, caller).vm.vmid
    is_copying = any("import-from=" in value for value in params.values())

    def work(task: Task) -> workers.Steps:
        return steps(world, node, params, caller, task.log, 0.0 if is_copying else world.timings.config_s)

    upid = await workers.begin(world, workers.Job(node, "qmconfig", str(vmid), caller, vmid), work)
    task, left_s = world.tasks[upid], float(params.get("background_delay", "0"))
    while task.is_running and left_s > 0:
        await world.clock.sleep(DELAY_LOOK_S)
        left_s -= DELAY_LOOK_S
    if "background_delay" not in params or task.is_running:
        return upid
    if task.exitstatus != "OK":
        raise refused(f"failed to update VM {vmid}: {task.exitstatus}")
    return None


def _check(world: World, node: Node, params: Params, caller: Caller) -> Change:
    vmid = int(params["vmid"])
    options = configs.options_of(params, CONTROL)
    deletions = split_list(params.get("delete", ""))
    only_root(caller, params, "skiplock")
    reverted = split_list(params.get("revert", ""))
    if not options and not deletions and not reverted:
        raise refused("no options specified")
    configs.check_sshkeys(options.get("sshkeys", ""))
    known = schema.load(world.profile.release).properties(drives.CREATE, "POST").keys() - configs.NOT_CONFIG
    for option in reverted:
        if option not in known:
            raise bad_parameter("revert", f"unknown option '{option}'")
        if option in options:
            raise bad_parameter("delete", f"you can't use '-{option}' and -revert {option}' at the same time")
    for option in deletions:
        if option in options:
            raise bad_parameter("delete", f"you can't use '-{option}' and -delete {option}' at the same time")
        if option in reverted:
            raise bad_parameter("revert", f"you can't use '-delete {option}' and -revert {option}' at the same time")
        if option not in known:
            raise bad_parameter("delete", f"unknown option '{option}'")
    access = ConfigAccess(world, caller, vmid)
    access.check_options([*deletions, *options])
    wanted = access.check_drives(options)
    access.check_bridges(options)
    vm = configs.find(world, vmid, node)
    configs.check_digest(vm, params.get("digest", ""))
    if params.get("skiplock") != "1":
        configs.check_lock(vm)
    options |= {name: vm.config[name] for name in reverted if name in vm.config}
    wanted |= {
        name: drives.parse(world, name, options[name]) for name in reverted if drives.is_drive(name) and name in options
    }
    deletions += [name for name in reverted if name not in vm.config and name in vm.pending]
    replication.check_new_disks(world, vmid, wanted.values())
    _check_balloon({**vm.config, **vm.pending, **options})
    plain = {name: value for name, value in options.items() if name not in wanted}
    return Change(vm, plain, wanted, deletions, params.get("force") == "1", access)


def _check_balloon(values: Mapping[str, str]) -> None:
    if int(values.get("balloon", "0")) > int(values.get("memory", "512").removeprefix("current=")):
        raise refused("balloon value too large (must be smaller than assigned memory)")


def _shown(params: Params) -> str:
    words = []
    for name in sorted(params.keys() - {"background_delay", "digest", "node", "vmid"}):
        words += [f"-{name}", "<hidden>" if name == "cipassword" else params[name]]
    return " ".join(words)


async def steps(
    world: World, node: Node, params: Params, caller: Caller, log: Log, begins_after_s: float = 0.0
) -> workers.Steps:
    """Create each option's disk and make the option pending, and then apply the pending changes.

    If an option fails, earlier ones stay pending. Proxmox uses no fixed order, and the emulator sorts by name.
    """
    if begins_after_s:
        yield begins_after_s
    change = _check(world, node, params, caller)
    vm = change.vm
    log.append(f"update VM {vm.vmid}: {_shown(params)}")
    _check_values(world, change, log)
    configs.require_writable(world, vm)
    for option in change.deletions:
        _delete(world, change, option, log)
    plain = configs.normalised(world, change.options)
    if plain.get("vmgenid") == "1":
        plain["vmgenid"] = configs.new_uuid(world)
    for option in sorted([*plain, *change.drives]):
        if option in change.drives:
            maker = disks.DiskMaker(world, node, vm.vmid, log)
            try:
                for delay_s in maker.make({option: change.drives[option]}, {**vm.config, **vm.pending}):
                    yield delay_s
            except workers.Interrupted:  # killed with its task, a copy stays behind as a volume that no option names
                raise
            except ApiError:
                maker.undo()
                raise
            if option in vm.pending:
                pending.keep_unused(world, vm, drives.parse(world, option, vm.pending[option]), log)
            vm.pending[option] = maker.done[option]
            _make_bootable(world, vm, option)
        else:
            if option == "boot":
                _check_boot(change)
            vm.pending[option] = plain[option]
        vm.unplug.pop(option, None)
        configs.save(world, vm)
    _forget_unchanged(vm)
    changed = {"boot", *change.deletions, *change.options, *change.drives}
    problems = pending.apply(world, vm, changed, log, caller)
    if cloudinit.drive(world, vm) in change.drives:
        cloudinit.generate(world, node, vm, log)
    if problems:
        raise ApiError(400, "Parameter verification failed.", problems)


def _check_values(world: World, change: Change, log: Log) -> None:
    """Run the checks that depend on current values, and warn about deleting unset options."""
    present = {**change.vm.config, **change.vm.pending}
    for option in change.deletions:
        if option in present:
            change.access.check_change(option, present[option], None)
        else:
            log.append(WarningLine(f"cannot delete '{option}' - not set in current configuration!"))
    shown = {option: drives.show(world, option, drive) for option, drive in change.drives.items()}
    for option, value in {**change.options, **shown}.items():
        change.access.check_change(option, change.vm.config.get(option), value)


def _check_boot(change: Change) -> None:
    present = {**change.vm.config, **change.vm.pending, **change.options, **change.drives}
    for device in drives.boot_devices(change.options):
        if device not in present or device in change.deletions:
            raise refused(f"invalid bootorder: device '{device}' does not exist'")


def _delete(world: World, change: Change, option: str, log: Log) -> None:
    """Mark an option for deletion, or destroy an unused disk at once. Raises ApiError."""
    vm = change.vm
    value = vm.config.get(option, vm.pending.get(option))
    if value is None:
        return
    is_unused, is_drive = UNUSED.fullmatch(option) is not None, drives.is_drive(option)
    if (is_unused or is_drive) and vm.config.get("protection") == "1":
        what = f"unused disk '{value.split(',')[0]}'" if is_unused else f"drive '{option}'"
        raise refused(f"can't remove {what} - protection mode enabled")
    if is_unused:
        pending.destroy(world, vm, option, value, change.access.caller, log)
        del vm.config[option]
    else:
        if vm.pending.pop(option, "") and is_drive:  # the disk that holds now, not the one that waits, as in Proxmox
            pending.keep_unused(world, vm, drives.parse(world, option, value), log)
        vm.unplug[option] = change.is_forced
    order = drives.boot_devices({**vm.config, **vm.pending})
    if option in order:
        vm.pending["boot"] = drives.show_boot([device for device in order if device != option])
    configs.save(world, vm)


def _make_bootable(world: World, vm: Vm, option: str) -> None:
    """New CD-ROMs join the boot order."""
    order, drive = drives.boot_devices({**vm.config, **vm.pending}), drives.parse(world, option, vm.pending[option])
    if order and option not in order and drives.is_cdrom(drive) and not drives.is_cloudinit(drive):
        vm.pending["boot"] = drives.show_boot([*order, option])


def _forget_unchanged(vm: Vm) -> None:
    """Drop pending changes that change nothing."""
    for option in [name for name, value in vm.pending.items() if vm.config.get(name) == value]:
        del vm.pending[option]
    for option in vm.unplug.keys() - vm.config.keys():
        del vm.unplug[option]
