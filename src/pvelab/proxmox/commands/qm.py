"""qm, qmrestore, vzdump: virtual machines from a node's shell, each command a call of the API as in the real ones."""

from __future__ import annotations

from typing import Any
from urllib.parse import quote

from pvelab.proxmox.commands.options import ARRAY_SEPARATOR, Properties
from pvelab.proxmox.commands.tool import FAILED, Entry, Invocation, call_api, call_ignoring_task_failure, pretty
from pvelab.proxmox.responses import ROOT_SSH, ApiError, bad_parameter, refused
from pvelab.proxmox.rules import backups, configs, creation, transfers
from pvelab.proxmox.rules.status import vms_on

VMS = "/nodes/{node}/qemu"
VM = VMS + "/{vmid}"
DEFAULT_TIMEOUT_S = 30
LOOK_EVERY_S = 1.0
_SAFE_IN_URL = "-._~!*'()"
_SAFE_IN_TEXT = "".join(map(chr, [*range(0x20, 0x3A), *range(0x3B, 0x7F)]))
_VMID: Properties = {
    "vmid": {"type": "integer", "format": "pve-vmid", "minimum": 100, "maximum": 999_999_999},
}
_VERBOSE: Properties = {"verbose": {"type": "boolean", "optional": 1}}
_IMPORT: Properties = {
    "source": {"type": "string"},
    "storage": {"type": "string", "format": "pve-storage-id"},
    "format": {"type": "string", "enum": ["raw", "qcow2", "vmdk"], "optional": 1},
    "target-disk": {
        "type": "string",
        "pattern": r"(?:ide|sata|scsi|virtio|unused)\d+|efidisk0|tpmstate0",
        "optional": 1,
    },
}
_EXEC: Properties = {
    "pass-stdin": {"type": "boolean", "optional": 1},
    "synchronous": {"type": "boolean", "optional": 1},
    "timeout": {"type": "integer", "minimum": 0, "optional": 1},
}
_RESCAN: Properties = {
    "vmid": {**_VMID["vmid"], "optional": 1},
    "dryrun": {"type": "boolean", "optional": 1},
}
_RESTORE: Properties = {
    "archive": {"type": "string", "maxLength": 255},
    "storage": {"type": "string", "format": "pve-storage-id", "optional": 1},
    "pool": {"type": "string", "format": "pve-poolid", "optional": 1},
    **{name: {"type": "boolean", "optional": 1} for name in ("force", "start", "unique")},
}
_AGENT_POSTS = ("fsfreeze-status", "fsfreeze-thaw", "ping")
_AGENT: Properties = {"command": {"type": "string", "enum": ["get-fsinfo", "network-get-interfaces", *_AGENT_POSTS]}}
_PASSWORD = frozenset({"cipassword"})


async def config(run: Invocation) -> int:
    """qm config: sorted lines without the digest."""
    shown = (await run.call_own()).data
    for name in sorted(shown.keys() - {"digest"}):
        value = quote(str(shown[name]), safe=_SAFE_IN_TEXT) if name == "description" else shown[name]
        run.process.print(f"{name}: {value}")
    return 0


async def pending(run: Invocation) -> int:
    """qm pending and qm cloudinit pending: each value as current, new or to be deleted."""
    for row in sorted((await run.call_own()).data, key=lambda row: str(row["key"])):
        for field, prefix in (("value", "del" if row.get("delete") else "cur"), ("pending", "new")):
            if field in row and row["key"] != "digest":
                value = quote(row[field], safe=_SAFE_IN_TEXT) if row["key"] == "description" else row[field]
                run.process.print(f"{prefix} {row['key']}: {value}")
    return 0


async def dump_cloudinit(run: Invocation) -> int:
    """qm cloudinit dump: the generated data of one type."""
    run.process.print((await run.call_own()).data)
    return 0


async def ask_agent(run: Invocation) -> int:
    """qm guest cmd: the guest agent's answer, unless it is empty."""
    command = run.params["command"]
    answer = await run.call("POST" if command in _AGENT_POSTS else "GET", run.vm_path(f"/agent/{command}"))
    if result := answer.data["result"]:
        run.process.print(result if isinstance(result, str) else pretty(result))
    return 0


async def list_vms(run: Invocation) -> int:
    """qm list: a table, or nothing at all without VMs."""
    vms = (await run.call_own()).data
    if vms:
        titles = ("VMID", "NAME", "STATUS", "MEM(MB)", "BOOTDISK(GB)", "PID")
        run.process.print("{:>10} {:<20} {:<10} {:<10} {:>12} {:<10}".format(*titles))
    for vm in sorted(vms, key=lambda one: int(one["vmid"])):
        memory_mib, disk_gib = vm.get("maxmem", 0) / (1 << 20), vm.get("maxdisk", 0) / (1 << 30)
        state = vm.get("qmpstatus") or vm["status"]
        run.process.print(
            f"{vm['vmid']:>10} {vm.get('name', ''):<20} {state:<10} {memory_mib:<10.0f} {disk_gib:>12.2f} "
            f"{vm.get('pid', 0):<10}"
        )
    return 0


async def status(run: Invocation) -> int:
    """qm status: unlike the API it tells paused from running."""
    shown = await run.get("/status/current")
    if run.params.get("verbose") != "1":
        run.process.print(f"status: {shown['qmpstatus']}")
        return 0
    for name in sorted(shown):
        if name != "cpu" and not isinstance(shown[name], dict | list):
            run.process.print(f"{name}: {shown[name]}")
    return 0


async def write(run: Invocation) -> int:
    """qm create and qm set: the public keys come from a file, a password without a value twice from the input."""
    if run.params.get("sshkeys"):
        run.params["sshkeys"] = quote(_file_text(run, run.params["sshkeys"]), safe=_SAFE_IN_URL)
    if run.params.get("cipassword") == "":
        first, second, *_ = [*(await run.process.read()).decode().splitlines(), "", ""]
        if first != second:
            raise refused("passwords do not match")
        run.params["cipassword"] = first
    return await call_api(run)


def _file_text(run: Invocation, name: str) -> str:
    try:
        return run.node.files.read(run.process.path(name), run.process.user).decode()
    except OSError as failed:
        raise refused(f"can't open '{name}' - {failed.strerror}") from failed


async def shutdown(run: Invocation) -> int:
    """qm shutdown: prints a warning first if the VM is stopped or missing."""
    vmid = run.params["vmid"]
    try:
        shown = await run.get("/status/current")
    except ApiError as refusal:
        if refusal.errors:
            raise
        run.process.print_error(f"unable to find configuration file for VM {vmid} on node '{run.node.hostname}'\n")
    else:
        if shown["status"] == "stopped":
            run.process.print_error(f"VM {vmid} not running\n")
        elif shown["qmpstatus"] == "paused" and run.params.get("forceStop") == "1":
            run.process.print_error("VM is paused - stop instead of shutdown")
    return await call_api(run)


async def unlock(run: Invocation) -> int:
    """qm unlock: silent, with or without a lock."""
    if "lock" in await run.get("/config"):
        params = {"delete": "lock", "skiplock": "1"}
        await run.api.call("PUT", run.vm_path("/config"), params, ROOT_SSH, run.node.hostname)
    return 0


async def execute(run: Invocation) -> int:
    """qm guest exec: waits for the program's end unless told not to; its own exit code is in the JSON only."""
    if "timeout" in run.params and run.params.get("synchronous") == "0":
        raise bad_parameter("synchronous", "needs to be set for 'timeout'")
    if not run.words.extra:
        raise refused("command or input-data (or both) required")
    params = {"command": ARRAY_SEPARATOR.join(run.words.extra)}
    if run.params.get("pass-stdin") == "1":
        params["input-data"] = (await run.process.read()).decode()
    started = (await run.call("POST", run.vm_path("/agent/exec"), params)).data
    timeout_s = float(run.params.get("timeout", DEFAULT_TIMEOUT_S)) or float("inf")
    waits_until = run.node.clock.now() + timeout_s
    ended: dict[str, Any] = {"exited": 0}
    while run.params.get("synchronous", "1") == "1" and not ended["exited"]:
        ended = await run.get("/agent/exec-status", pid=str(started["pid"]))
        if not ended["exited"]:
            if run.node.clock.now() >= waits_until:
                run.process.print_error("timeout reached, returning pid")
                break
            await run.node.clock.sleep(LOOK_EVERY_S)
    run.process.print(pretty(ended if ended["exited"] else {"pid": started["pid"]}))
    return 0


async def import_disk(run: Invocation) -> int:
    """qm disk import: it prints as it goes, and waits for the copy."""
    log: list[str] = []
    try:
        await transfers.import_disk(run.api.world, run.node, run.params, log)
    finally:
        run.show(log)
    return 0


async def rescan(run: Invocation) -> int:
    """qm disk rescan: of one VM, or of all that are on the node."""
    world, is_dry = run.api.world, run.params.get("dryrun") == "1"
    if is_dry:
        run.process.print("NOTE: running in dry-run mode, won't write changes out!")
    run.process.print("rescan volumes...")
    wanted = run.params.get("vmid")
    for vm in [configs.find(world, wanted, run.node)] if wanted else list(vms_on(world, run.node)):
        log: list[str] = []
        transfers.rescan(world, run.node, vm, log, is_dry=is_dry)
        run.show(log)
    return 0


async def restore(run: Invocation) -> int:
    """qmrestore: it waits for the task."""
    if run.params["archive"] == backups.STANDARD_INPUT:
        piped = backups.from_stream(await run.process.read())
        upid = await creation.create(run.api.world, run.node, run.params, ROOT_SSH, piped)
    else:
        upid = (await run.call("POST", VMS.format(node=run.node.hostname), run.params)).data
    task = await run.follow(upid)
    return 0 if task.exitstatus == "OK" else FAILED


def _power(name: str) -> Entry:
    run = shutdown if name == "shutdown" else call_api
    return Entry(f"qm {name} <vmid> [OPTIONS]", "POST", f"{VM}/status/{name}", run)


QM = (
    Entry("qm cloudinit dump <vmid> <type>", "GET", f"{VM}/cloudinit/dump", dump_cloudinit),
    Entry("qm cloudinit pending <vmid>", "GET", f"{VM}/cloudinit", pending),
    Entry("qm cloudinit update <vmid>", "PUT", f"{VM}/cloudinit"),
    Entry("qm clone <vmid> <newid> [OPTIONS]", "POST", f"{VM}/clone"),
    Entry("qm config <vmid> [OPTIONS]", "GET", f"{VM}/config", config),
    Entry("qm create <vmid> [OPTIONS]", "POST", VMS, write, asked_later=_PASSWORD),
    Entry("qm destroy <vmid> [OPTIONS]", "DELETE", VM),
    Entry("qm delsnapshot <vmid> <snapname> [OPTIONS]", "DELETE", VM + "/snapshot/{snapname}"),
    Entry("qm disk import <vmid> <source> <storage> [OPTIONS]", run=import_disk, options={**_VMID, **_IMPORT}),
    Entry("qm disk move <vmid> <disk> [<storage>] [OPTIONS]", "POST", f"{VM}/move_disk"),
    Entry("qm disk rescan  [OPTIONS]", run=rescan, options=_RESCAN),
    Entry("qm disk resize <vmid> <disk> <size> [OPTIONS]", "PUT", f"{VM}/resize", call_ignoring_task_failure),
    Entry("qm disk unlink <vmid> --idlist <string> [OPTIONS]", "PUT", f"{VM}/unlink"),
    Entry("qm guest cmd <vmid> <command>", run=ask_agent, options={**_VMID, **_AGENT}),
    Entry("qm guest exec <vmid> [<extra-args>] [OPTIONS]", run=execute, options={**_VMID, **_EXEC}),
    Entry("qm list  [OPTIONS]", "GET", VMS, list_vms),
    Entry("qm migrate <vmid> <target> [OPTIONS]", "POST", f"{VM}/migrate"),
    Entry("qm pending <vmid>", "GET", f"{VM}/pending", pending),
    Entry("qm rollback <vmid> <snapname> [OPTIONS]", "POST", VM + "/snapshot/{snapname}/rollback"),
    Entry("qm set <vmid> [OPTIONS]", "PUT", f"{VM}/config", write, asked_later=_PASSWORD),
    Entry("qm snapshot <vmid> <snapname> [OPTIONS]", "POST", f"{VM}/snapshot"),
    Entry("qm status <vmid> [OPTIONS]", run=status, options={**_VMID, **_VERBOSE}),
    Entry("qm template <vmid> [OPTIONS]", "POST", f"{VM}/template", call_ignoring_task_failure),
    Entry("qm unlock <vmid>", run=unlock, options=_VMID),
    *map(_power, ("reboot", "reset", "resume", "shutdown", "start", "stop", "suspend")),
)
ALIASES = {
    "agent": "guest cmd",
    "importdisk": "disk import",
    "move-disk": "disk move",
    "move_disk": "disk move",
    "rescan": "disk rescan",
    "resize": "disk resize",
    "unlink": "disk unlink",
}
QMRESTORE = Entry("qmrestore <archive> <vmid> [OPTIONS]", run=restore, options={**_VMID, **_RESTORE})
VZDUMP = Entry("vzdump <vmid> [OPTIONS]", "POST", "/nodes/{node}/vzdump")
