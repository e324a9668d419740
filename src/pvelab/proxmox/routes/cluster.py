"""/version and /cluster: members, free VMIDs, datacenter.cfg, and what the cluster does with a VM beside running it."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

from pvelab.proxmox.formats import split_list, split_property_string
from pvelab.proxmox.responses import bad_parameter
from pvelab.proxmox.routes.call import Call, route
from pvelab.proxmox.rules import access, configs, ha, replication, status
from pvelab.proxmox.schema_additions import TAG_ACCESS
from pvelab.proxmox.state import Node, World

FIRST_VMID = 100
OPTIONS = "/cluster/options"
HA = "/cluster/ha/resources"
SEEN_BY_ALL = ("console", "tag-style")


@route("GET", "/version")
@route("GET", "/nodes/{node}/version")
def version(call: Call) -> dict[str, str]:
    profile = call.world.profile
    return {"release": profile.release, "repoid": profile.repoid, "version": profile.version}


@route("GET", "/cluster/nextid")
def next_id(call: Call) -> str:
    if "vmid" in call.params:
        if call.vmid in call.world.vms:
            raise bad_parameter("vmid", f"VM {call.vmid} already exists")
        return call.params["vmid"]
    return str(next(n for n in range(FIRST_VMID, FIRST_VMID + len(call.world.vms) + 1) if n not in call.world.vms))


@route("GET", "/cluster/status")
def cluster_status(call: Call) -> list[dict[str, Any]]:
    world = call.world
    members = [
        {
            "id": f"node/{node.hostname}",
            "ip": _member_address(node),
            "level": "",
            "local": int(node is call.node),
            "name": node.hostname,
            "nodeid": node.nodeid if world.cluster_name else 0,
            "online": int(status.is_online(world, node, call.node)),
            "type": "node",
        }
        for node in world.members
    ]
    if not world.cluster_name:
        return members
    count = len(members)
    # pvedaemon caches this until the membership changes, so only pvesh sees the effect of `pvecm expected`.
    is_quorate = world.has_majority_of(count) if call.caller.token else world.is_quorate
    head = {
        "id": "cluster",
        "name": world.cluster_name,
        "nodes": count,
        "quorate": int(is_quorate and not call.node.knows_it_is_alone),
        "type": "cluster",
        "version": count,
    }
    return [head, *members]


@route("GET", "/cluster/ha/status/current")
def ha_status(call: Call) -> list[dict[str, Any]]:
    """The entries of a cluster that has never used HA."""
    node = call.node.hostname
    is_quorate = call.world.is_quorate and not call.node.knows_it_is_alone
    entries: dict[str, dict[str, Any]] = {
        "quorum": {"quorate": int(is_quorate), "status": "OK" if is_quorate else f"No quorum on node '{node}'!"},
        "fencing": {"armed-state": "standby", "status": "standby (CRM watchdog standby)"},
    }
    return [{"id": kind, "type": kind, "node": node, **entry} for kind, entry in entries.items()]


def _member_address(node: Node) -> str:
    """Return a node's cluster address: the first bridge address, or otherwise that of its API."""
    cidrs = (interface.cidr for interface in node.interfaces.values() if interface.cidr)
    return next(cidrs, node.address).partition("/")[0]


@route("GET", OPTIONS)
def show_options(call: Call) -> dict[str, Any]:
    """Return the options, most of which need Sys.Audit on /, and the tags that the caller may use."""
    found: dict[str, Any] = {"keyboard": "en-us", "mac_prefix": "BC:24:11", **call.world.options}
    if "user-tag-access" in found:
        given: dict[str, Any] = dict(split_property_string(TAG_ACCESS, found["user-tag-access"]))
        if "user-allow-list" in given:
            given["user-allow-list"] = split_list(given["user-allow-list"])
        found["user-tag-access"] = given
    if "registered-tags" in found:
        found["registered-tags"] = sorted(access.registered_tags(call.world))
    if not call.may("/", "Sys.Audit"):
        found = {name: value for name, value in found.items() if name in SEEN_BY_ALL}
    return {**found, "allowed-tags": sorted(access.allowed_tags(call.world, call.caller))}


@route("PUT", OPTIONS)
def change_options(call: Call) -> None:
    configs.require_lock(call.world, "datacenter.cfg", node=call.node)
    gone = set(split_list(call.params.get("delete", "")))
    given = {name: value for name, value in call.params.items() if name != "delete"}
    call.world.options = {name: text for name, text in {**call.world.options, **given}.items() if name not in gone}


@route("GET", "/cluster/replication")
def list_replications(call: Call) -> list[dict[str, Any]]:
    return [
        {"id": name, "type": "local", **job, "guest": int(job["guest"])}
        for name, job in call.world.replications.items()
        if call.may(f"/vms/{job['guest']}", "VM.Audit")
    ]


@route("GET", "/nodes/{node}/replication")
def list_replication_states(call: Call) -> list[dict[str, Any]]:
    guests = {vm.vmid for vm in call.world.vms.values() if vm.node == call.params["node"]}
    return [
        job | replication.state_of(call.world, job["id"]).status
        for job in list_replications(call)
        if job["guest"] in guests and call.params.get("guest") in (None, str(job["guest"]))
    ]


@route("GET", HA)
def list_under_ha(call: Call) -> list[dict[str, Any]]:
    return [{"sid": sid, "type": "vm", **resource} for sid, resource in call.world.ha.items()]


def _change(call: Call, change: Callable[[World, Mapping[str, str]], None]) -> None:
    change(call.world, call.params)


for method, path, change in (
    ("POST", "/cluster/replication", replication.add),
    ("DELETE", "/cluster/replication/{id}", replication.remove),
    ("POST", "/nodes/{node}/replication/{id}/schedule_now", replication.schedule_now),
    ("POST", HA, ha.add),
    ("PUT", HA + "/{sid}", ha.change),
    ("DELETE", HA + "/{sid}", ha.remove),
):
    route(method, path)(partial(_change, change=change))
