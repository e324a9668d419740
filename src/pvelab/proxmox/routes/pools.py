"""/pools: named groups of VMs."""

from __future__ import annotations

from typing import Any

from pvelab.proxmox.formats import split_list
from pvelab.proxmox.responses import ApiError, bad_parameter, refused
from pvelab.proxmox.routes.call import Call, route
from pvelab.proxmox.rules import configs, identities, permissions, status
from pvelab.proxmox.state import Pool

ONE = "/pools/{poolid}"


@route("GET", "/pools")
def list_pools(call: Call) -> list[dict[str, Any]]:
    """Those with Pool.Audit. Before 9.3, one that is asked for by its name is shown to everybody."""
    if "poolid" in call.params:
        if identities.is_since_9_3(call.world):
            permissions.require(call.world, call.caller, f"/pool/{call.params['poolid']}", "Pool.Audit")
        return [{"poolid": call.params["poolid"], **read(call)}]
    visible = [p for _, p in sorted(call.world.pools.items()) if call.may(f"/pool/{p.poolid}", "Pool.Audit")]
    return [{"poolid": pool.poolid, **_comment(pool)} for pool in visible]


@route("POST", "/pools")
def create(call: Call) -> None:
    poolid = call.params["poolid"]
    configs.require_lock(call.world, "user.cfg", "create pool failed: ", node=call.node)
    if poolid in call.world.pools:
        raise refused(f"create pool failed: pool '{poolid}' already exists")
    call.world.pools[poolid] = Pool(poolid, call.params.get("comment"))


@route("GET", ONE)
def read(call: Call) -> dict[str, Any]:
    pool = _find(call)
    members: list[dict[str, Any]] = []
    for vmid in sorted(pool.vmids & call.world.vms.keys()):
        vm = call.world.vms[vmid]
        shown = status.listed(call.world, call.world.nodes[vm.node], vm, full=False)
        members.append({**shown, "id": f"qemu/{vmid}", "node": vm.node, "type": "qemu"})
    return {**_comment(pool), "members": members}


@route("PUT", ONE)
def update(call: Call) -> None:
    pool = _find(call)
    configs.require_lock(call.world, "user.cfg", "update pools failed: ", node=call.node)
    if "comment" in call.params:
        pool.comment = call.params["comment"]
    for vmid in map(int, split_list(call.params.get("vms", ""))):
        _change_vm(call, pool, vmid)


@route("DELETE", ONE)
def delete(call: Call) -> None:
    poolid = call.params["poolid"]
    configs.require_lock(call.world, "user.cfg", "delete pool failed: ", node=call.node)
    pool = call.world.pools.get(poolid)
    if pool is None:
        raise refused(f"delete pool failed: pool '{poolid}' does not exist")
    if pool.vmids:
        raise refused(f"delete pool failed: pool '{poolid}' is not empty (contains VM {min(pool.vmids)})")
    del call.world.pools[poolid]
    permissions.forget(call.world, f"/pool/{poolid}")


def _find(call: Call) -> Pool:
    pool = call.world.pools.get(call.params["poolid"])
    if pool is None:
        raise refused(f"pool '{call.params['poolid']}' does not exist")
    return pool


def _change_vm(call: Call, pool: Pool, vmid: int) -> None:
    permissions.require_modify(call.world, call.caller, f"/vms/{vmid}")
    if call.flag("delete"):
        if vmid not in pool.vmids:
            raise bad_parameter("vms", f"VM {vmid} is not a pool member")
        pool.vmids.discard(vmid)
        return
    holder = next((one for one in call.world.pools.values() if vmid in one.vmids), None)
    if holder and not call.flag("allow-move"):
        raise ApiError(500, f"VM {vmid} belongs already to pool '{holder.poolid}' and 'allow-move' is not set")
    if holder:
        permissions.require(call.world, call.caller, f"/pool/{holder.poolid}", "Pool.Allocate")
        holder.vmids.discard(vmid)
    pool.vmids.add(vmid)


def _comment(pool: Pool) -> dict[str, str]:
    return {} if pool.comment is None else {"comment": pool.comment}
