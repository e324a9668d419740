"""/access: privileges, roles, users and their API tokens."""

from __future__ import annotations

import re
import uuid
from collections.abc import Container, Mapping
from typing import Any

from pvelab.proxmox.formats import split_list
from pvelab.proxmox.responses import ApiError, Caller, bad_parameter, refused
from pvelab.proxmox.routes.call import Call, route
from pvelab.proxmox.rules import configs, permissions
from pvelab.proxmox.state import Token, User

ROLES = "/access/roles"
TOKENS = "/access/users/{userid}/token"
ONE_TOKEN = TOKENS + "/{tokenid}"
_NAME = r"[A-Za-z0-9._-]+"
ACL_PATH = re.compile(
    rf"/|/access(/groups(/{_NAME})?|/realm(/{_NAME})?)?|/(nodes|storage)(/{_NAME})?|/pool(/{_NAME}){{0,3}}"
    rf"|/sdn(/(controllers|dns|fabrics|ipams|prefix-lists|route-maps)(/{_NAME})?|/zones(/{_NAME}){{0,3}})?"
    rf"|/vms(/[1-9][0-9]{{2,}})?|/mapping(/{_NAME}){{0,2}}"
)
"""The paths that can have roles."""


@route("GET", "/access/permissions")
def list_permissions(call: Call) -> dict[str, dict[str, int]]:
    caller = call.caller
    if "userid" in call.params and call.params["userid"] != caller.authid:
        user, _, token = call.params["userid"].partition("!")
        if not (token and user == caller.authid):
            permissions.require(call.world, caller, "/access", "Sys.Audit")
        caller = Caller(user, token)
    if "path" in call.params:
        path = call.params["path"]
        return {path: permissions.flagged(call.world, caller, path)}
    return permissions.all_privileges(call.world, caller)


@route("GET", "/access/acl")
def list_acls(call: Call) -> list[dict[str, Any]]:
    return [
        {
            "path": acl.path,
            "propagate": int(acl.propagates),
            "roleid": acl.role,
            "type": "token" if "!" in acl.identity else "user",
            "ugid": acl.identity,
        }
        for acl in sorted(call.world.acls, key=lambda acl: (acl.path, acl.identity, acl.role))
        if call.may("/access", "Sys.Audit") or call.may(acl.path, *permissions.modifying(acl.path))
    ]


@route("PUT", "/access/acl")
def update_acl(call: Call) -> None:
    given = call.params["path"]
    named = {key: split_list(call.params.get(key, "")) for key in ("users", "groups", "tokens")}
    if not any(named.values()):
        text = "either 'users', 'groups' or 'tokens' is required."
        raise ApiError(400, "Parameter verification failed.", dict.fromkeys(named, text))
    path = "/" + re.sub("/+", "/", given).strip("/")
    permissions.require_modify(call.world, call.caller, path)
    if not re.fullmatch(r"[A-Za-z0-9.\-_/]+", path) or not (call.flag("delete") or ACL_PATH.fullmatch(path)):
        raise bad_parameter("path", f"invalid ACL path '{given}'")
    for role in split_list(call.params["roles"]):
        if role not in permissions.known_roles(call.world):
            raise refused(f"ACL update failed: role '{role}' does not exist")
        _check_named(call, named)
        identities = [*named["users"], *named["tokens"]]
        if call.flag("delete"):
            permissions.revoke(call.world, path, identities, role)
        else:
            permissions.grant(call.world, path, identities, role, propagates=call.params.get("propagate") != "0")


def _check_named(call: Call, named: Mapping[str, list[str]]) -> None:
    """Reject identities that do not exist. Groups are not emulated."""
    known: Mapping[str, Container[str]] = {"users": call.world.users, "groups": (), "tokens": call.world.tokens}
    for kind in ("groups", "users", "tokens"):
        for name in named[kind]:
            if name in known[kind]:
                continue
            user, _, token = name.partition("!")
            if kind != "tokens":
                raise refused(f"ACL update failed: {kind[:-1]} '{name}' does not exist")
            if user not in call.world.users:
                raise refused(f"ACL update failed: no such user ('{user}')")
            raise refused(f"ACL update failed: no such token '{token}' for user '{user}'")


@route("POST", ROLES)
def create_role(call: Call) -> None:
    name, given = call.params["roleid"], _privileges(call)
    if name.lower().startswith("pve"):
        raise bad_parameter("roleid", "cannot use role ID starting with the (case-insensitive) 'PVE' namespace")
    configs.require_lock(call.world, "user.cfg", "create role failed: ", node=call.node)
    if name in permissions.known_roles(call.world):
        raise refused(f"create role failed: role '{name}' already exists")
    call.world.roles = {**call.world.roles, name: given}


@route("PUT", ROLES + "/{roleid}")
def update_role(call: Call) -> None:
    name, given = call.params["roleid"], _privileges(call)
    if name in permissions.roles(call.world.profile.release):
        raise refused(f"auto-generated role '{name}' cannot be modified")
    configs.require_lock(call.world, "user.cfg", "update role failed: ", node=call.node)
    if name not in call.world.roles:
        raise refused(f"update role failed: role '{name}' does not exist")
    kept = call.world.roles[name] if call.flag("append") else frozenset()
    call.world.roles = {**call.world.roles, name: kept | given}


def _privileges(call: Call) -> frozenset[str]:
    names = split_list(call.params.get("privs", ""))
    for name in names:
        if name not in permissions.known_privileges(call.world.profile.release):
            raise bad_parameter("privs", f"invalid format - invalid privilege '{name}'\n")
    return frozenset(names)


@route("POST", "/access/users")
def create_user(call: Call) -> None:
    userid = call.params["userid"]
    configs.require_lock(call.world, "user.cfg", "create user failed: ", node=call.node)
    if userid in call.world.users:
        raise refused(f"create user failed: user '{userid}' already exists")
    call.world.users[userid] = User(userid, is_enabled=call.params.get("enable") != "0")


@route("GET", TOKENS)
def list_tokens(call: Call) -> list[dict[str, Any]]:
    return [{**_shown(one), "tokenid": one.name} for one in _tokens(call).values()]


@route("POST", ONE_TOKEN)
def create_token(call: Call) -> dict[str, Any]:
    name, params = call.params["tokenid"], call.params
    if name in _tokens(call):
        raise bad_parameter("tokenid", "Token already exists.")
    secret = str(uuid.uuid4())  # not from the seeded generator, because every local user can reach the API
    token = Token(params["userid"], name, secret, params.get("privsep", "1") == "1", int(params.get("expire", 0)))
    token.comment = params.get("comment", "")
    call.world.tokens[token.tokenid] = token
    info: dict[str, Any] = {"privsep": params.get("privsep", 1)}
    info |= {key: params[key] for key in ("comment", "expire") if key in params}
    return {"full-tokenid": token.tokenid, "info": info, "value": secret}


@route("PUT", ONE_TOKEN)
def change_token(call: Call) -> dict[str, Any]:
    token, params = _token(call), call.params
    token.is_separated = params.get("privsep", str(int(token.is_separated))) == "1"
    token.expire = int(params.get("expire", token.expire))
    return _shown(token)


@route("DELETE", ONE_TOKEN)
def remove_token(call: Call) -> None:
    configs.require_lock(call.world, "user.cfg", "deleting token failed: ", node=call.node)
    del call.world.tokens[_token(call).tokenid]


def _tokens(call: Call) -> dict[str, Token]:
    """A user's tokens by name."""
    userid = call.params["userid"]
    if userid not in call.world.users:
        raise refused(f"no such user ('{userid}')")
    return {one.name: one for one in call.world.tokens.values() if one.userid == userid}


def _token(call: Call) -> Token:
    name = call.params["tokenid"]
    if name not in _tokens(call):
        raise refused(f"no such token '{name}' for user '{call.params['userid']}'")
    return _tokens(call)[name]


def _shown(token: Token) -> dict[str, Any]:
    return {"expire": token.expire, "privsep": int(token.is_separated)} | (
        {"comment": token.comment} if token.comment else {}
    )
