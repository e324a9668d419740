"""ha-manager: which VMs are under Proxmox HA, and in which state it is to keep them."""

from __future__ import annotations

from pvelab.proxmox.commands.tool import Entry, Invocation

RESOURCES = "/cluster/ha/resources"


async def config(run: Invocation) -> int:
    """ha-manager config: a section for each VM."""
    for row in sorted((await run.call_own()).data, key=lambda one: str(one["sid"])):
        run.process.print(f"{row['sid']}\n\tstate {row['state']}\n")
    return 0


HA_MANAGER = (
    Entry("ha-manager add <sid> [OPTIONS]", "POST", RESOURCES),
    Entry("ha-manager config  [OPTIONS]", "GET", RESOURCES, config),
    Entry("ha-manager remove <sid> [OPTIONS]", "DELETE", RESOURCES + "/{sid}"),
    Entry("ha-manager set <sid> [OPTIONS]", "PUT", RESOURCES + "/{sid}"),
)
