"""Who may do what: privileges and roles by release, ACLs by path, and privilege-separated tokens."""

from __future__ import annotations

import functools
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Any

from pvelab.proxmox.responses import ApiError, Caller, forbidden, refused
from pvelab.proxmox.state import Acl, World

TOP_PATHS = ("/", "/access", "/access/groups", "/access/realm", "/nodes", "/pool", "/sdn", "/storage", "/vms")
"""Paths whose privileges are listed for everybody who has any there."""
ALLOCATING = {"storage": "Datastore", "vms": "VM", "pool": "Pool"}

# --- privileges and the roles that Proxmox VE makes of them ---------------------------------------------------------


@dataclass(frozen=True, slots=True)
class _Area:
    """The privileges of one area, at the root, admin, user and audit levels."""

    name: str
    root: str = ""
    admin: str = ""
    user: str = ""
    audit: str = ""


_VM_ADMIN = (
    "VM.Config.Disk VM.Config.CPU VM.Config.Memory VM.Config.Network VM.Config.HWType VM.Config.Options VM.Allocate"
    " VM.Clone VM.Migrate VM.Snapshot VM.Snapshot.Rollback"
)
_VM_USER = "VM.Config.CDROM VM.Config.Cloudinit VM.Console VM.Backup VM.PowerMgmt"
_FILES_IN_GUEST = "VM.GuestAgent.FileRead VM.GuestAgent.FileSystemMgmt VM.GuestAgent.FileWrite"
_VM_BEFORE_9 = _Area("VM", admin=f"{_VM_ADMIN} VM.Monitor", user=_VM_USER, audit="VM.Audit")
_VM_SINCE_9 = _Area(
    "VM",
    admin=f"{_VM_ADMIN} VM.GuestAgent.Unrestricted VM.Replicate",
    user=f"{_VM_USER} {_FILES_IN_GUEST}",
    audit="VM.Audit VM.GuestAgent.Audit",
)
_OTHER_AREAS = (
    _Area("Sys", "Sys.PowerMgmt Sys.Modify Sys.Incoming Sys.AccessNetwork", "Sys.Console Sys.Syslog", "", "Sys.Audit"),
    _Area(
        "Datastore",
        admin="Datastore.Allocate Datastore.AllocateTemplate",
        user="Datastore.AllocateSpace",
        audit="Datastore.Audit",
    ),
    _Area("SDN", admin="SDN.Allocate SDN.Audit", user="SDN.Use", audit="SDN.Audit"),
    _Area("User", "Realm.Allocate", "User.Modify Group.Allocate Realm.AllocateUser"),
    _Area("Pool", admin="Pool.Allocate", user="Pool.Audit", audit="Pool.Audit"),
    _Area("Mapping", admin="Mapping.Modify", user="Mapping.Use", audit="Mapping.Audit"),
)
_IN_NO_AREA = "Permissions.Modify"
_NOT_FOR_PVEADMIN = frozenset({"Mapping.Modify"})


def is_9(release: str) -> bool:
    """Are the privileges those of 9.x?"""
    return not release.startswith("8.")


def known_privileges(release: str) -> frozenset[str]:
    """Every privilege of a release."""
    return _built_in(is_9(release))["Administrator"]


def roles(release: str) -> Mapping[str, frozenset[str]]:
    """Return the built-in roles of a release, with their privileges."""
    return _built_in(is_9(release))


@functools.cache
def _built_in(has_9: bool) -> Mapping[str, frozenset[str]]:
    found: dict[str, frozenset[str]] = {"NoAccess": frozenset()}
    everything, everybody, auditor = {_IN_NO_AREA}, frozenset[str](), frozenset[str]()
    for area in (_VM_SINCE_9 if has_9 else _VM_BEFORE_9, *_OTHER_AREAS):
        admin = frozenset(f"{area.admin} {area.user} {area.audit}".split())
        found[f"PVE{area.name}Admin"] = admin
        everything |= {*admin, *area.root.split()}
        everybody |= admin
        auditor |= frozenset(area.audit.split())
        if area.user:
            found[f"PVE{area.name}User"] = frozenset(f"{area.user} {area.audit}".split())
    found["Administrator"] = frozenset(everything)
    found["PVEAdmin"] = everybody - _NOT_FOR_PVEADMIN
    found["PVEAuditor"] = auditor
    found["PVETemplateUser"] = frozenset({"VM.Clone", "VM.Audit"})
    return found


# --- who has which ----------------------------------------------------------------------------------------------------


def privileges(world: World, caller: Caller, path: str) -> frozenset[str]:
    """Every privilege that somebody has on a path."""
    return frozenset(flagged(world, caller, path))


def flagged(world: World, caller: Caller, path: str) -> dict[str, int]:
    """Return privileges as the API shows them, with 1 for those that propagate."""
    of_user = dict.fromkeys(sorted(known_privileges(world.profile.release)), 1)
    if caller.user != "root@pam":
        of_user = _granted(world, caller.user, path)
    token = world.tokens.get(caller.authid) if caller.token else None
    if token is None or not token.is_separated:
        return of_user
    of_token = _granted(world, caller.authid, path)
    return {name: of_user[name] & flag for name, flag in of_token.items() if name in of_user}


def known_roles(world: World) -> Mapping[str, frozenset[str]]:
    """Return all built-in and custom roles with their privileges."""
    return {**roles(world.profile.release), **world.roles}


def all_privileges(world: World, caller: Caller) -> dict[str, dict[str, int]]:
    """Privileges by path, wherever there are any."""
    paths = {*TOP_PATHS, *(acl.path for acl in world.acls)}
    found = {path: flagged(world, caller, path) for path in sorted(paths)}
    return {path: flags for path, flags in found.items() if flags}


def has_any(world: World, caller: Caller, path: str, names: Collection[str]) -> bool:
    """Does somebody have one of the privileges on a path?"""
    _note(world, caller, names)
    return not privileges(world, caller, path).isdisjoint(names)


def require(world: World, caller: Caller, path: str, *names: str) -> None:
    """Reject with 403 unless the caller has all of the privileges."""
    held = privileges(world, caller, path)
    for name in names:
        _note(world, caller, [name])
        if name not in held:
            raise forbidden(f"{path}, {name}")


def _note(world: World, caller: Caller, names: Collection[str]) -> None:
    world.asked_privileges.setdefault(caller.user, set()).add(frozenset(names))


def require_any(world: World, caller: Caller, path: str, *names: str) -> None:
    """Reject with 403 unless the caller has one of the privileges."""
    if not has_any(world, caller, path, names):
        raise forbidden(f"{path}, {'|'.join(names)}")


def require_modify(world: World, caller: Caller, path: str) -> None:
    """Reject with 403 unless the caller may change the permissions on a path."""
    require_any(world, caller, path, *modifying(path))


def modifying(path: str) -> tuple[str, ...]:
    """Return the privileges that allow changing permissions. Whoever may create an object may grant access to it."""
    area, _, member = path.strip("/").partition("/")
    made_by = (f"{ALLOCATING[area]}.Allocate",) if member and area in ALLOCATING else ()
    return ("Permissions.Modify", *made_by)


def check(world: World, caller: Caller, expression: Any, values: Mapping[str, str]) -> None:
    """Evaluate a permission expression from the schema, filling the path's placeholders from `values`.

    root@pam itself is exempt.
    """
    if caller.is_root or not isinstance(expression, list):
        return
    kind, *rest = expression
    if kind == "and":
        for part in rest:
            check(world, caller, part, values)
    elif kind == "or":
        if not any(_holds(world, caller, part, values) for part in rest):
            raise forbidden()
    elif kind == "perm":
        _check_path(world, caller, rest, values)
    elif kind == "userid-param" and caller.authid != values["userid"]:
        raise forbidden()
    elif kind == "userid-group" and values["userid"] not in world.users:
        raise refused(f"no such user ('{values['userid']}')")
    elif kind == "userid-group" and not has_any(world, caller, "/access/groups", rest[0]):
        raise forbidden()


def grant(world: World, path: str, identities: Collection[str], role: str, *, propagates: bool = True) -> None:
    """Add an ACL for each identity, replacing any that differs only in propagation."""
    revoke(world, path, identities, role)
    world.acls |= {Acl(path, identity, role, propagates) for identity in identities}


def revoke(world: World, path: str, identities: Collection[str], role: str) -> None:
    """Remove an ACL of each identity."""
    world.acls = {acl for acl in world.acls if (acl.path, acl.role) != (path, role) or acl.identity not in identities}


def forget(world: World, path: str) -> None:
    """Remove the ACLs of a deleted object and of the paths below it."""
    world.acls = {acl for acl in world.acls if acl.path != path and not acl.path.startswith(f"{path}/")}


def _check_path(world: World, caller: Caller, rest: list[Any], values: Mapping[str, str]) -> None:
    template, names, *options = rest
    if options[:1] == ["require_param"] and options[1] not in values:
        raise forbidden()
    path = _filled(template, values)
    if options[:1] == ["any"]:
        require_any(world, caller, path, *dict.fromkeys(names))
    else:
        require(world, caller, path, *names)


def _holds(world: World, caller: Caller, expression: Any, values: Mapping[str, str]) -> bool:
    try:
        check(world, caller, expression, values)
    except ApiError:
        return False
    return True


def _filled(template: str, values: Mapping[str, str]) -> str:
    for name, value in values.items():
        template = template.replace(f"{{{name}}}", value)
    return template


def _granted(world: World, identity: str, path: str) -> dict[str, int]:
    """Return the granted privileges. Those from a pool apply only to its members themselves."""
    held = _roles(world, identity, path)
    area, _, member = path.strip("/").partition("/")
    for pool in world.pools.values() if area == "vms" else ():
        if member in map(str, pool.vmids):
            held = {**dict.fromkeys(_roles(world, identity, f"/pool/{pool.poolid}"), 0), **held}
    known = known_roles(world)
    found: dict[str, int] = {}
    for role, flag in held.items():
        for name in known.get(role, frozenset()):
            found[name] = found.get(name, 0) | flag
    return dict(sorted(found.items()))


def _roles(world: World, identity: str, path: str) -> dict[str, int]:
    """Return the roles, with 1 for those that propagate."""
    parts = path.strip("/").split("/") if path.strip("/") else []
    prefixes = ["/", *("/" + "/".join(parts[: n + 1]) for n in range(len(parts)))]
    found: dict[str, int] = {}
    for prefix in prefixes:
        here = {
            acl.role: int(acl.propagates)
            for acl in world.acls
            if acl.identity == identity and acl.path == prefix and (acl.propagates or prefix == path)
        }
        found = here or found
    return found
