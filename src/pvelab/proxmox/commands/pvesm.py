"""pvesm: storages and their volumes from a node's shell."""

from __future__ import annotations

from pvelab.proxmox.commands.options import Properties
from pvelab.proxmox.commands.tool import Entry, Invocation
from pvelab.proxmox.formats import VOLUME_ID
from pvelab.proxmox.responses import bad_parameter
from pvelab.proxmox.rules import storages, volume_names

STORAGE = "/storage/{storage}"
CONTENT = "/nodes/{node}/storage/{storage}/content"
_VOLUME: Properties = {"volume": {"type": "string"}}


async def status(run: Invocation) -> int:
    """pvesm status: a table in KiB."""
    rows = (await run.call_own()).data
    width = max([len(row["storage"]) for row in rows], default=0) + 1
    titles = ("Type", "Status", "Total (KiB)", "Used (KiB)", "Available (KiB)", "%")
    run.process.print(f"{'Name':<{width}}" + " {:>10} {:>10} {:>15} {:>15} {:>15} {:>8}".format(*titles))
    for row in sorted(rows, key=lambda one: str(one["storage"])):
        total, used, available = (row.get(key, 0) for key in ("total", "used", "avail"))
        state = "active" if row.get("active") else "inactive"
        percent = f"{used * 100 / total if total else 0: 7.2f}%"
        if not row.get("enabled"):
            state, percent = "disabled", f"{'N/A':>8}"
        run.process.print(
            f"{row['storage']:<{width}} {row['type']:>10} {state:>10} "
            f"{total // 1024:>15} {used // 1024:>15} {available // 1024:>15} {percent}"
        )
    return 0


async def list_volumes(run: Invocation) -> int:
    """pvesm list: a table in bytes."""
    found = sorted((await run.call_own()).data, key=lambda one: str(one["volid"]).lower())
    rows = [row for row in found if row.get("vmid")]
    rows += sorted((row for row in found if not row.get("vmid")), key=lambda one: str(one["format"]))
    name_width = max((len(row["volid"]) for row in rows), default=0)
    size_width = len(str(max((row["size"] for row in rows), default=0)))
    run.process.print(f"{'Volid':<{name_width}} {'Format':<7} {'Type':<9} {'Size':>{size_width}} VMID")
    for row in rows:
        owner = f" {row['vmid']}" if row.get("vmid") else ""
        run.process.print(
            f"{row['volid']:<{name_width}} {row['format']:<7} {row['content']:<9} {row['size']:>{size_width}}{owner}"
        )
    return 0


async def allocate(run: Invocation) -> int:
    """pvesm alloc."""
    run.process.print(f"successfully created '{(await run.call_own()).data}'")
    return 0


async def free(run: Invocation) -> int:
    """pvesm free: waits for the task, but ignores its failure, because it lacks the hook that reports one."""
    volid = run.params["volume"]
    if ":" not in volid:
        raise bad_parameter("volume", "no storage specified - incomplete volume ID")
    path = f"{CONTENT}/{volid}".format(node=run.node.hostname, storage=volid.partition(":")[0])
    await run.follow((await run.call("DELETE", path)).data)
    return 0


async def path(run: Invocation) -> int:
    """pvesm path: where a volume is, or would be."""
    volid = run.params["volume"]
    if not VOLUME_ID.fullmatch(volid):
        raise bad_parameter("volume", f"invalid format - unable to parse volume ID '{volid}'\n")
    storage, name = volume_names.split(volid)
    found = storages.find(run.api.world, storage)
    where = volume_names.path(found, name)
    if found.type == "pbs":
        where = f"pbs://{storages.repository(found)}/{name.removeprefix('backup/')}"
    run.process.print(where)
    return 0


PVESM = (
    Entry("pvesm add <type> <storage> [OPTIONS]", "POST", "/storage"),
    Entry("pvesm remove <storage>", "DELETE", STORAGE),
    Entry("pvesm set <storage> [OPTIONS]", "PUT", STORAGE),
    Entry("pvesm alloc <storage> <vmid> <filename> <size> [OPTIONS]", "POST", CONTENT, allocate),
    Entry("pvesm free <volume> [OPTIONS]", run=free, options=_VOLUME),
    Entry("pvesm list <storage> [OPTIONS]", "GET", CONTENT, list_volumes),
    Entry("pvesm status  [OPTIONS]", "GET", "/nodes/{node}/storage", status),
    Entry("pvesm path <volume>", run=path, options=_VOLUME),
)
