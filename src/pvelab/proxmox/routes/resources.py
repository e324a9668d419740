"""/cluster/resources: the latest statistics from all nodes, which are a few seconds old."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from pvelab.proxmox.routes import nodes
from pvelab.proxmox.routes.call import Call, route
from pvelab.proxmox.rules import status, storages
from pvelab.proxmox.state import Vm

ZONE = "localnetwork"


@route("GET", "/cluster/resources")
def resources(call: Call) -> list[dict[str, Any]]:
    kinds = {"pool": _pools, "vm": _vms, "node": _nodes, "storage": _storages}
    kinds["sdn" if call.world.profile.release.startswith("8.") else "network"] = _zones
    return [item for kind, gather in kinds.items() if call.params.get("type", kind) == kind for item in gather(call)]


def _pools(call: Call) -> Iterator[dict[str, Any]]:
    for name in call.world.pools:
        if call.may(f"/pool/{name}", "Pool.Audit"):
            yield {"id": f"/pool/{name}", "pool": name, "type": "pool"}


def _vms(call: Call) -> Iterator[dict[str, Any]]:
    vms = list(call.world.vms.values())
    if isolation := call.node.isolation:
        vms = [*isolation.vms, *(vm for vm in vms if vm.node == call.node.hostname)]
    for vm in vms:
        if call.may(f"/vms/{vm.vmid}", "VM.Audit"):
            shown = {**_vm(call, vm), **{name: vm.config[name] for name in ("lock", "tags") if vm.config.get(name)}}
            pool = next((pool.poolid for pool in call.world.pools.values() if vm.vmid in pool.vmids), "")
            if pool and call.may(f"/pool/{pool}", "Pool.Audit"):
                shown["pool"] = pool
            if f"vm:{vm.vmid}" in call.world.ha:
                shown["hastate"] = call.world.ha[f"vm:{vm.vmid}"]["state"]
            yield shown


def _vm(call: Call, vm: Vm) -> dict[str, Any]:
    """A VM without what its configuration adds: a new one has no name yet."""
    node = call.world.nodes[vm.node]
    head: dict[str, Any] = {"id": f"qemu/{vm.vmid}", "node": vm.node, "type": "qemu", "vmid": vm.vmid}
    is_known = call.world.clock.now() - vm.created_at >= call.world.timings.status_daemon_s
    isolation = None if node is call.node else node.isolation or call.node.isolation
    is_forgotten = isolation is not None and call.world.clock.now() - isolation.since >= status.STATISTICS_KEPT_S
    if is_forgotten or not is_known or not status.has_statistics(call.world, node):
        return {**head, "status": "unknown"}
    is_running = status.is_running_by_statistics(call.world, vm)
    shown = status.listed(call.world, node, vm, full=False)
    return {
        **head,
        **dict.fromkeys(("disk", "diskread", "diskwrite", "netin", "netout"), 0),
        "cpu": 0.01 if is_running else 0,
        "maxcpu": shown["cpus"],
        "maxdisk": shown["maxdisk"],
        "maxmem": shown["maxmem"],
        "mem": status.memory_held_bytes(vm) if is_running else 0,
        "name": vm.name,
        "status": "running" if is_running else "stopped",
        "template": int(vm.config.get("template") == "1"),
        "uptime": max(1, int(call.world.clock.now() - vm.started_at)) if is_running else 0,
    }


def _nodes(call: Call) -> Iterator[dict[str, Any]]:
    for node in call.world.members:
        shown = nodes.summary(call, node)
        del shown["ssl_fingerprint"]
        yield {**shown, "cgroup-mode": 1}


def _storages(call: Call) -> Iterator[dict[str, Any]]:
    for node in call.world.members:
        for storage in storages.all_storages(call.world).values():
            is_there = not storage.is_disabled and storages.is_on(storage, node)
            if not is_there or not call.may(f"/storage/{storage.name}", "Datastore.Audit"):
                continue
            shown: dict[str, Any] = {
                "content": ",".join(storage.content),
                "id": f"storage/{node.hostname}/{storage.name}",
                "node": node.hostname,
                "plugintype": storage.type,
                "shared": int(storage.is_shared),
                "status": "unknown",
                "storage": storage.name,
                "type": "storage",
            }
            if status.has_statistics(call.world, node) and storages.is_active(call.world, storage, node):
                room = storages.room(call.world, storage, node)
                shown |= {"disk": room.used_bytes, "maxdisk": room.total_bytes, "status": "available"}
            yield shown


def _zones(call: Call) -> Iterator[dict[str, Any]]:
    for name in call.world.nodes if call.may(f"/sdn/zones/{ZONE}", "SDN.Audit") else ():
        shown = {"node": name, "status": "ok"}
        if call.world.profile.release.startswith("8."):
            yield {**shown, "id": f"sdn/{name}/{ZONE}", "sdn": ZONE, "type": "sdn"}
        else:
            about = {"id": f"network/{name}/zone/{ZONE}", "network": ZONE, "network-type": "zone", "type": "network"}
            yield {**shown, **about}
