"""/nodes/{node}/qemu: VMs, their configuration, power and firewall, and what their guest agents answer."""

from __future__ import annotations

import functools
import hashlib
from collections.abc import Awaitable, Callable, Mapping
from typing import Any

from pvelab.network.machines import AgentError, AgentSilent
from pvelab.proxmox.responses import Answer, ApiError, Caller, refused
from pvelab.proxmox.routes.call import Call, route
from pvelab.proxmox.rules import (
    clones,
    cloudinit,
    configs,
    creation,
    ha,
    migration,
    power,
    reshaping,
    snapshots,
    status,
    transfers,
    updates,
    vzdump,
)
from pvelab.proxmox.state import Node, World

QEMU = "/nodes/{node}/qemu"
VM = QEMU + "/{vmid}"
MASKED = "**********"
FIREWALL_LISTS = ("aliases", "ipset", "rules")
WRAPPED = ("fsfreeze-status", "fsfreeze-thaw", "get-fsinfo", "network-get-interfaces", "ping")
"""Commands of the guest agent whose answer, or error, is wrapped in `result`."""


@route("GET", QEMU)
def list_vms(call: Call) -> list[dict[str, Any]]:
    return [
        status.listed(call.world, call.node, vm, full=call.flag("full"))
        for vm in status.vms_on(call.world, call.node)
        if call.may(f"/vms/{vm.vmid}", "VM.Audit")
    ]


@route("GET", f"{VM}/config")
def read_config(call: Call) -> dict[str, Any]:
    vm = configs.find(call.world, call.vmid, call.node)
    shown = configs.shown(call.world, vm, current=call.flag("current"))
    if name := call.params.get("snapshot"):
        shown = {**snapshots.find(vm, name), "digest": shown["digest"]}
    return {**shown, "cipassword": MASKED} if "cipassword" in shown else shown


@route("PUT", f"{VM}/config")
async def update_config(call: Call) -> Answer:
    return Answer(None, log=await updates.update(call.world, call.node, call.params, call.caller))


@route("POST", f"{VM}/config")
async def begin_update_of_config(call: Call) -> str | None:
    return await updates.begin_update(call.world, call.node, call.params, call.caller)


@route("PUT", f"{VM}/unlink")
async def unlink_disks(call: Call) -> Answer:
    params = {**call.params, "delete": call.params["idlist"]}
    del params["idlist"]
    return Answer(None, log=await updates.update(call.world, call.node, params, call.caller))


@route("GET", f"{VM}/pending")
def read_pending(call: Call) -> list[dict[str, Any]]:
    return configs.pending(call.world, configs.find(call.world, call.vmid, call.node))


@route("GET", f"{VM}/cloudinit")
def read_pending_cloudinit(call: Call) -> list[dict[str, object]]:
    return cloudinit.pending(configs.find(call.world, call.vmid, call.node))


@route("PUT", f"{VM}/cloudinit")
def update_cloudinit(call: Call) -> Answer:
    vm = configs.find(call.world, call.vmid, call.node)
    configs.check_lock(vm)
    log: list[str] = []
    if cloudinit.drive(call.world, vm):
        cloudinit.generate(call.world, call.node, vm, log)
    return Answer(None, log=log)


@route("GET", f"{VM}/cloudinit/dump")
def dump_cloudinit(call: Call) -> str:
    vm = configs.find(call.world, call.vmid, call.node)
    if call.params["type"] == "user":
        return cloudinit.user_data(vm)
    render = cloudinit.network_data if call.params["type"] == "network" else cloudinit.meta_data
    return render(call.world, vm)


@route("GET", f"{VM}/status/current")
def read_status(call: Call) -> dict[str, Any]:
    return status.current(call.world, call.node, configs.find(call.world, call.vmid, call.node))


def _begin(call: Call, work: Callable[[World, Node, Mapping[str, str], Caller], Awaitable[str]]) -> Awaitable[str]:
    return work(call.world, call.node, call.params, call.caller)


for method, path, work in (
    ("POST", QEMU, creation.create),
    ("DELETE", VM, creation.destroy),
    ("POST", "/nodes/{node}/vzdump", vzdump.back_up),
    ("PUT", f"{VM}/resize", reshaping.resize),
    ("POST", f"{VM}/clone", clones.clone),
    ("POST", f"{VM}/template", reshaping.make_template),
    ("POST", f"{VM}/migrate", ha.unless_managed(migration.migrate)),
    ("POST", f"{VM}/move_disk", transfers.move),
    ("POST", f"{VM}/snapshot", snapshots.take),
    ("DELETE", VM + "/snapshot/{snapname}", snapshots.delete),
    ("POST", VM + "/snapshot/{snapname}/rollback", snapshots.roll_back),
    ("POST", f"{VM}/status/start", ha.unless_managed(power.start)),
    ("POST", f"{VM}/status/stop", ha.unless_managed(power.stop)),
    ("POST", f"{VM}/status/shutdown", ha.unless_managed(power.shutdown)),
    ("POST", f"{VM}/status/reboot", power.reboot),
    ("POST", f"{VM}/status/reset", power.reset),
    ("POST", f"{VM}/status/suspend", power.suspend),
    ("POST", f"{VM}/status/resume", power.resume),
):
    route(method, path)(functools.partial(_begin, work=work))


@route("GET", f"{VM}/snapshot")
def list_snapshots(call: Call) -> list[dict[str, Any]]:
    vm = configs.find(call.world, call.vmid, call.node)
    taken = [{"name": name, "snaptime": int(kept["snaptime"])} for name, kept in vm.snapshots.items()]
    current = {"name": "current", "description": "You are here!", "digest": configs.digest(vm)}
    return [*taken, {**current, "running": int(vm.is_running)}]


# --- firewall ---------------------------------------------------------------------------------------------------------


@route("GET", f"{VM}/firewall/options")
def read_firewall_options(call: Call) -> dict[str, Any]:
    (options,) = configs.find(call.world, call.vmid, call.node).firewall.get("options", [{}])
    numbers = {name: int(value) if value.isdigit() else value for name, value in options.items()}
    return {**numbers, "digest": _digest([options])}


@route("PUT", f"{VM}/firewall/options")
def set_firewall_options(call: Call) -> None:
    vm = configs.find(call.world, call.vmid, call.node)
    (options,) = vm.firewall.get("options", [{}])
    vm.firewall["options"] = [{**options, **call.own}]
    configs.save_firewall(call.world, vm)


def _list_firewall(call: Call, part: str) -> list[dict[str, Any]]:
    rows = configs.find(call.world, call.vmid, call.node).firewall.get(part, [])
    numbered = [{"pos": position} if part == "rules" else {} for position in range(len(rows))]
    return [{**row, **number, "digest": _digest(rows)} for row, number in zip(rows, numbered, strict=True)]


def _add_to_firewall(call: Call, part: str) -> None:
    vm = configs.find(call.world, call.vmid, call.node)
    vm.firewall.setdefault(part, []).insert(0, dict(call.own))
    configs.save_firewall(call.world, vm)


def _digest(rows: list[dict[str, str]]) -> str:
    return hashlib.sha1(str([sorted(row.items()) for row in rows]).encode()).hexdigest()


for part in FIREWALL_LISTS:
    route("GET", f"{VM}/firewall/{part}")(functools.partial(_list_firewall, part=part))
    route("POST", f"{VM}/firewall/{part}")(functools.partial(_add_to_firewall, part=part))


# --- guest agent ------------------------------------------------------------------------------------------------------


AGENT_TIMEOUT_S = 3.0
"""How long Proxmox waits for a guest agent to answer its ping."""


async def _agent_timeout(call: Call) -> ApiError:
    """Wait as Proxmox does for a guest agent that is not running, and return the error to raise."""
    await call.world.clock.take(AGENT_TIMEOUT_S)
    return refused("QEMU guest agent is not running")


async def _ask_agent(call: Call, command: str) -> Any:
    vm = configs.find(call.world, call.vmid, call.node)
    if "agent" not in vm.config:
        raise refused("No QEMU guest agent configured")
    if not vm.is_running:
        raise refused(f"VM {vm.vmid} is not running")
    given: dict[str, Any] = dict(call.own)
    if command == "exec":
        given["command"] = given["command"].split("\0")
    if vm.qmp != "running":
        raise await _agent_timeout(call)
    try:
        answer = call.world.guests.agent(vm, command, given)
    except AgentSilent:
        raise await _agent_timeout(call) from None
    except AgentError as error:
        if command not in WRAPPED:
            raise refused(f"Agent error: {error}") from error
        return {"result": {"error": {"class": error.kind, "desc": str(error)}}}
    return {"result": answer} if command in WRAPPED else answer


for method, command in (
    ("POST", "exec"),
    ("GET", "exec-status"),
    ("GET", "file-read"),
    ("POST", "fsfreeze-status"),
    ("POST", "fsfreeze-thaw"),
    ("GET", "get-fsinfo"),
    ("GET", "network-get-interfaces"),
    ("POST", "ping"),
):
    route(method, f"{VM}/agent/{command}")(functools.partial(_ask_agent, command=command))
