"""VMs under Proxmox HA. A start, stop or migration is only a request, which the HA manager executes later.

The emulated manager acts on such requests, and when a node dies. It neither restarts a crashed VM nor resets a node
that has lost quorum.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress

from pvelab.proxmox import workers
from pvelab.proxmox.responses import ROOT_SSH, ApiError, Caller, refused
from pvelab.proxmox.rules import configs, migration, power
from pvelab.proxmox.state import Node, Task, Vm, World

MANAGER_S = 20.0
"""A request takes one round of the cluster's manager, and then one of the node's."""
FENCED_AFTER_S = 120.0
"""How long the manager waits for the lock of a dead node to expire."""

Params = Mapping[str, str]
Work = Callable[[World, Node, Params, Caller], Awaitable[str]]


def add(world: World, params: Params) -> None:
    """Put a VM under HA. Raises ApiError."""
    sid = _sid(params)
    configs.require_quorum(world)
    if sid in world.ha:
        raise refused(f"create resource failed: resource ID '{sid}' already defined")
    world.ha[sid] = {"state": params.get("state", "started")}


def change(world: World, params: Params) -> None:
    """Ask for another state of a VM. Raises ApiError."""
    sid = _sid(params)
    configs.require_quorum(world)
    if sid not in world.ha:
        raise refused(f"update resource failed: no such resource '{sid}'")
    if "state" in params:
        world.ha[sid]["state"] = params["state"]
        _pass_on(world, sid, lambda vm: _bring_to_state(world, vm, world.ha[sid]["state"], params.get("timeout")))


def remove(world: World, params: Params) -> None:
    """Take a VM from HA; it stays as it is. Raises ApiError."""
    configs.require_quorum(world)
    if world.ha.pop(_sid(params), None) is None:
        raise refused(f"cannot delete service '{_sid(params)}', not HA managed!")


def unless_managed(work: Work) -> Work:
    """Start, stop or migrate a VM. Under HA, the task only submits the request and ends at once."""

    async def begin(world: World, node: Node, params: Params, caller: Caller) -> str:
        vmid, sid = params["vmid"], f"vm:{params['vmid']}"
        if sid not in world.ha or world.ha[sid]["state"] == "ignored":
            return await work(world, node, params, caller)
        if work is migration.migrate:
            _, target = migration.check(world, node, params)
            kind, text = "hamigrate", f"Requesting HA migration for VM {vmid} to node {target.hostname}"
            asked = {"vmid": vmid, "target": target.hostname, "online": "1", "with-local-disks": "1"}
            _pass_on(world, sid, lambda vm: work(world, world.nodes[vm.node], asked, ROOT_SSH))
        else:
            verb, state = ("start", "started") if work is power.start else ("stop", "stopped")
            kind, text = f"ha{verb}", f"Requesting HA {verb} for VM {vmid}"
            change(world, {**params, "sid": sid, "state": state})

        async def say(task: Task) -> workers.Steps:
            task.log.append(text)
            yield 0.0

        return await workers.begin(world, workers.Job(node, kind, vmid, caller), say)

    return begin


def fence_later(world: World, dead: Node) -> None:
    """Move the HA resources of a node that has just died to another node, unless it returns in time."""
    died_at = dead.down_since

    def recover() -> None:
        if dead.is_up or dead.down_since != died_at or not world.is_quorate:
            return
        target = next(node for node in world.nodes.values() if node.is_heard)
        for vm in world.vms.values():
            resource = world.ha.get(f"vm:{vm.vmid}", {})
            if vm.node == dead.hostname and resource.get("state") in ("started", "enabled", "stopped"):
                _recover(world, vm, resource, target)

    if world.ha:
        world.clock.after(FENCED_AFTER_S, recover)


def _recover(world: World, vm: Vm, resource: dict[str, str], target: Node) -> None:
    """Move only the VM's configuration, so that a VM with local disks fails to start."""
    world.pve.remove(configs.file_path(vm))
    vm.node = target.hostname
    configs.save(world, vm)
    if resource["state"] == "stopped":
        return
    try:
        power.switch_on(world, target, vm, [])
    except ApiError:
        resource["state"] = "error"
    else:
        workers.note_done(world, workers.Job(target, "qmstart", str(vm.vmid), ROOT_SSH))


def _sid(params: Params) -> str:
    return params["sid"] if ":" in params["sid"] else f"vm:{params['sid']}"


def _pass_on(world: World, sid: str, act: Callable[[Vm], Awaitable[object]]) -> None:
    async def due() -> None:
        vm = next((vm for vm in world.vms.values() if f"vm:{vm.vmid}" == sid), None)
        if vm and sid in world.ha and world.nodes[vm.node].is_up:
            with suppress(ApiError):  # nobody waits for an answer
                await act(vm)

    world.clock.after(MANAGER_S, due)


async def _bring_to_state(world: World, vm: Vm, state: str, timeout: str | None) -> None:
    node, params = world.nodes[vm.node], {"vmid": str(vm.vmid)}
    if state in ("started", "enabled") and not vm.is_running:
        await power.start(world, node, params, ROOT_SSH)
    elif state in ("stopped", "disabled") and vm.is_running:
        limit = {"timeout": timeout} if timeout else {}
        await power.shutdown(world, node, {**params, **limit, "forceStop": "1"}, ROOT_SSH)
