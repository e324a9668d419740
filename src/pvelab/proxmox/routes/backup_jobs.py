"""/cluster/backup: the jobs are kept and listed, and never run. After PVE/API2/Backup.pm of pve-manager."""

from __future__ import annotations

import secrets
import time
from itertools import islice
from typing import Any

from pvelab.proxmox.responses import bad_parameter, refused
from pvelab.proxmox.routes.call import Call, route
from pvelab.proxmox.rules import calendar_events, configs

FLAGS = ("all", "enabled")


@route("GET", "/cluster/backup")
def list_jobs(call: Call) -> list[dict[str, Any]]:
    return [
        {"id": name, "type": "vzdump", **{key: int(text) if key in FLAGS else text for key, text in job.items()}}
        for name, job in call.world.backup_jobs.items()
    ]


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
