"""/nodes/{node}/tasks: what nodes did, and are doing."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from pvelab.proxmox import workers
from pvelab.proxmox.formats import split_list
from pvelab.proxmox.responses import Answer, bad_parameter
from pvelab.proxmox.routes.call import Call, route
from pvelab.proxmox.rules import permissions
from pvelab.proxmox.state import Task

PAGE = 50
UPID_PATH = "/nodes/{node}/tasks/{upid}"


@route("GET", "/nodes/{node}/tasks")
def list_tasks(call: Call) -> Answer:
    found = [task for task in _newest_first(call) if task.node == call.node.hostname and _is_wanted(call, task)]
    if call.params.get("source") == "active":
        found.reverse()  # Proxmox VE 9.2 lists these with the oldest first
    start, limit = int(call.params.get("start", 0)), int(call.params.get("limit", PAGE))
    shown = [_listed(task) for task in found[start : start + limit if limit else None]]
    return Answer(shown, beside={"total": len(found)})


@route("GET", f"{UPID_PATH}/status")
def status(call: Call) -> dict[str, Any]:
    task = _find(call)
    shown = _described(task)
    shown["status"] = "running" if task.is_running else "stopped"
    return shown if task.is_running else {**shown, "exitstatus": task.exitstatus}


@route("GET", f"{UPID_PATH}/log")
def log(call: Call) -> Answer:
    upid = call.params["upid"]
    if workers.upid_fields(upid) is None:
        raise bad_parameter("upid", "unable to parse worker upid")
    lines = ["unable to open file - No such file or directory"]
    if upid in call.world.tasks:
        lines = _find(call).log
    start, limit = int(call.params.get("start", 0)), int(call.params.get("limit", PAGE))
    shown = lines[start : start + limit if limit else None]
    return Answer([{"n": start + n, "t": text} for n, text in enumerate(shown, 1)], beside={"total": len(lines)})


@route("DELETE", UPID_PATH)
def stop(call: Call) -> None:
    task = _find(call, "Sys.Modify")
    workers.interrupt(task)


def _find(call: Call, privilege: str = "Sys.Audit") -> Task:
    upid = call.params["upid"]
    if workers.upid_fields(upid) is None:
        raise bad_parameter("upid", "unable to parse worker upid")
    task = call.world.tasks.get(upid)
    if task is None:
        raise bad_parameter("upid", "no such task")
    if not _is_own(call, task):
        permissions.require(call.world, call.caller, f"/nodes/{call.node.hostname}", privilege)
    return task


def _is_own(call: Call, task: Task) -> bool:
    """Check who owns a task. Users also own the tasks of their tokens, but not the reverse. Source: API2/Tasks.pm."""
    return call.caller.authid in (_authid(task), task.user)


def _newest_first(call: Call) -> Iterator[Task]:
    for task in reversed(list(call.world.tasks.values())):
        if _is_own(call, task) or call.may(f"/nodes/{task.node}", "Sys.Audit"):
            yield task


def _is_wanted(call: Call, task: Task) -> bool:
    params = call.params
    source = params.get("source", "archive")
    return (
        (source == "all" or task.is_running == (source == "active"))
        and params.get("vmid", task.id) == task.id
        and params.get("typefilter", task.type) == task.type
        and params.get("userfilter", "") in _authid(task)
        and int(params.get("since", 0)) <= task.starttime <= int(params.get("until", task.starttime))
        and (not call.flag("errors") or _kind_of_end(task) in ("error", "unknown"))
        and (_kind_of_end(task) in split_list(params.get("statusfilter", _kind_of_end(task))))
    )


def _kind_of_end(task: Task) -> str:
    if task.exitstatus is None:
        return "unknown"
    return "ok" if task.exitstatus == "OK" else "warning" if task.exitstatus.startswith("WARNINGS") else "error"


def _authid(task: Task) -> str:
    return f"{task.user}!{task.tokenid}" if task.tokenid else task.user


def _described(task: Task) -> dict[str, Any]:
    shown: dict[str, Any] = {
        "id": task.id,
        "node": task.node,
        "pid": task.pid,
        "pstart": task.pstart,
        "starttime": task.starttime,
        "type": task.type,
        "upid": task.upid,
        "user": task.user,
    }
    return {**shown, "tokenid": task.tokenid} if task.tokenid else shown


def _listed(task: Task) -> dict[str, Any]:
    shown = _described(task)
    if task.is_running:
        return {**shown, "saved": "0", "status": "RUNNING"}
    return {**shown, "endtime": task.endtime, "status": task.exitstatus}
