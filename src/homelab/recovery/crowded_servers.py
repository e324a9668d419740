"""Says how to spread the servers again, once there is a new host after a recovery has put two on one. Read-only."""

import shlex
from collections.abc import Sequence

from homelab.context import Context
from homelab.model import Plan
from homelab.planning.options.option_rules import list_host_devices
from homelab.recovery.replacement_blocks import find_other_storage, list_usable_storages
from homelab.runtime.invocation import command


def suggest_migration(context: Context, plan: Plan, critical_hosts: Sequence[str]) -> str:
    """Return the line that moves one server so that the cluster survives any host, or "" if no such move exists.

    The VM is off meanwhile, because a live migration needs hosts with the same CPU.
    """
    cluster = plan.k3s
    names = {voter.name for voter in cluster.voters}
    servers = [node for node in plan.all_facts if node.vm and node.k3s_name in names]
    crowded = [node for node in servers if node.found.node in critical_hosts]
    if len(crowded) < 2 or not cluster.works_with(len(names) - len(crowded) + 1, len(names)):
        return ""

    online = context.cluster.online_names if context.cluster else ()
    target = min(set(online) - {node.found.node for node in servers}, default="")
    movable = [node for node in crowded if not list_host_devices(node.found.config.values)]
    if not (target and movable and list_usable_storages(context, target)):
        return ""

    block, vm = movable[-1].config, movable[-1].found
    others = (find_other_storage(context, target, name) for name in sorted(vm.config.needed_storages))
    storage = next(filter(None, others), "")
    migration = shlex.join(["qm", "migrate", str(vm.vmid), target, *(["--targetstorage", storage] if storage else [])])
    lines = [command("stop", block.vm_name), f"{context.pve.ssh_command(vm.node)} {migration}"]
    if target not in context.pve.links:
        lines.append(command("trust"))
    return " && ".join([*lines, command("start", block.vm_name)])
