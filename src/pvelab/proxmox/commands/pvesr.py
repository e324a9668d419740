"""pvesr: replication jobs from a node's shell."""

from __future__ import annotations

from pvelab.proxmox.commands.tool import Entry, Invocation, call_api

JOBS = "/cluster/replication"
_ROW = "{:<20} {:<20} {:>10} {:>5} {:>8}"


async def create(run: Invocation) -> int:
    """pvesr create-local-job."""
    run.params["type"] = "local"
    return await call_api(run)


async def list_jobs(run: Invocation) -> int:
    """pvesr list: a table."""
    run.process.print(_ROW.format("JobID", "Target", "Schedule", "Rate", "Enabled"))
    for job in (await run.call_own()).data:
        run.process.print(_ROW.format(job["id"], f"local/{job['target']}", job.get("schedule", "*/15"), "-", "yes"))
    return 0


async def delete(run: Invocation) -> int:
    """pvesr delete."""
    await run.call_own()
    if run.params.get("force") != "1":
        run.process.print_error("Replication job removal is a background task and will take some time.")
    return 0


PVESR = (
    Entry("pvesr create-local-job <id> <target> [OPTIONS]", "POST", JOBS, create),
    Entry("pvesr delete <id> [OPTIONS]", "DELETE", JOBS + "/{id}", delete),
    Entry("pvesr list ", "GET", JOBS, list_jobs),
    Entry("pvesr schedule-now <id>", "POST", "/nodes/{node}/replication/{id}/schedule_now", call_api),
)
