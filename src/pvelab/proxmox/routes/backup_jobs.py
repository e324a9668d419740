"""/cluster/backup: the jobs are kept and listed, and never run. After PVE/API2/Backup.pm of pve-manager."""

from __future__ import annotations

import secrets
import time
from collections.abc import Mapping
from itertools import islice
from typing import Any

from pvelab.proxmox.formats import PROPERTY_FORMATS, split_list, split_property_string
from pvelab.proxmox.responses import bad_parameter, refused
from pvelab.proxmox.routes.call import Call, route
from pvelab.proxmox.rules import calendar_events, configs

FLAGS = ("all", "enabled", "keep-all")
PROPERTY_STRINGS = ("fleecing", "performance", "prune-backups")


@route("GET", "/cluster/backup")
def list_jobs(call: Call) -> list[dict[str, Any]]:
    return [_shown(name, job) for name, job in call.world.backup_jobs.items()]


@route("POST", "/cluster/backup")
def add_job(call: Call) -> None:
    job = {"enabled": "1", **call.params}
    if "exclude" in job:
        job["all"] = "1"
    if not job.keys() & {"vmid", "all", "pool"}:
        raise bad_parameter("vmid", "property is missing")
    configs.require_lock(call.world, "jobs.cfg", node=call.node)
    name = job.pop("id", f"backup-{secrets.token_hex(4)}-{secrets.token_hex(2)}")
    if name in call.world.backup_jobs:
        raise refused(f"Job '{name}' already exists")
    call.world.backup_jobs[name] = job


@route("PUT", "/cluster/backup/{id}")
def change_job(call: Call) -> None:
    changes = {name: value for name, value in call.params.items() if name not in ("id", "delete")}
    deleted = split_list(call.params.get("delete", ""))
    if not changes and not deleted:
        raise refused("no options specified")
    configs.require_lock(call.world, "jobs.cfg", node=call.node)
    if call.params["id"] not in call.world.backup_jobs:
        raise refused("no such vzdump job")

    before = call.world.backup_jobs[call.params["id"]]
    job = {name: value for name, value in before.items() if name not in deleted} | changes
    if "exclude" in job and "pool" not in job:
        job["all"] = "1"
    replaced = _list_replaced_selections(changes, job)
    job = {name: value for name, value in job.items() if name not in replaced}
    if not job.keys() & {"vmid", "all", "pool"}:
        raise bad_parameter("vmid", "property is missing")
    call.world.backup_jobs[call.params["id"]] = job


def _list_replaced_selections(changes: Mapping[str, str], job: Mapping[str, str]) -> tuple[str, ...]:
    """A job selects its guests in only one way."""
    if "vmid" in changes:
        return ("all", "exclude", "pool")
    if changes.get("all") == "1":
        return ("vmid", "pool")
    return ("vmid", "all", "exclude") if "pool" in job else ()


def _shown(name: str, job: Mapping[str, str]) -> dict[str, Any]:
    return {"id": name, "type": "vzdump", **{option: _decoded(option, text) for option, text in job.items()}}


def _decoded(option: str, text: str) -> object:
    """Return an option as the API lists it. A property string becomes an object, in which only flags are numbers.

    Source: decode_value in VZDump/JobBase.pm of pve-guest-common.
    """
    if option in PROPERTY_STRINGS:
        fields = split_property_string(PROPERTY_FORMATS.get(f"backup-{option}", {}), text)
        return {name: int(value) if name in FLAGS else value for name, value in fields.items()}
    return int(text) if option in FLAGS else text


@route("GET", "/cluster/jobs/schedule-analyze")
def analyze_schedule(call: Call) -> list[dict[str, Any]]:
    """Source: PVE/API2/Cluster/Jobs.pm."""
    schedule = call.params["schedule"]
    times = calendar_events.list_times(schedule, int(call.params.get("starttime", call.world.clock.now())))
    count = int(call.params.get("iterations", 10))
    try:
        return [{"timestamp": at, "utc": time.asctime(time.gmtime(at))} for at in islice(times, count)]
    except ValueError as error:
        raise bad_parameter("schedule", f"pvelab does not implement the calendar event '{schedule}'") from error
