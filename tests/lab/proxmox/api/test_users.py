"""Tokens and roles over the API and with pveum, following the source code where the schema has no rule."""

from __future__ import annotations

import json

import pytest

from pvelab.proxmox.api import Api
from pvelab.proxmox.responses import ApiError, Caller
from replay.stage import Stage


def test_token_created_on_the_command_line_is_shown_once_and_works(stage: Stage) -> None:
    rows = json.loads(stage.line("pveum user token add root@pam homelab --privsep 0 --output-format json").out)
    assert (rows["full-tokenid"], rows["info"]) == ("root@pam!homelab", {"privsep": "0"})
    assert rows["value"] == stage.look(lambda world: world.tokens["root@pam!homelab"].secret)
    assert rows["value"] not in stage.line("pveum user token list root@pam").out
    again = stage.line("pveum user token add root@pam homelab")
    assert (again.exit_code, "tokenid: Token already exists." in again.err) == (255, True)


def test_token_without_privilege_separation_has_the_privileges_of_its_user(stage: Stage) -> None:
    assert stage.ask("GET", "/cluster/status", "sep-token").status == 403
    assert stage.line("pveum user token modify root@pam sep --privsep 0").exit_code == 0
    assert stage.ask("GET", "/cluster/status", "sep-token").status == 200


def test_removed_token_is_unknown(stage: Stage) -> None:
    assert stage.line("pveum user token remove root@pam sep").exit_code == 0
    assert stage.ask("GET", "/version", "sep-token").status == 401
    assert stage.line("pveum user token delete root@pam sep").err == "no such token 'sep' for user 'root@pam'\n"


@pytest.mark.parametrize(
    ("caller", "path", "status", "reason"),
    [
        ("root-token", "/access/users/svc@pve/token", 200, "OK"),
        ("root-token", "/access/users/nobody@pve/token", 403, "Permission check failed"),
        ("svc-token", "/access/users/svc@pve/token", 403, "Permission check failed"),
        ("sep-token", "/access/users/root@pam/token", 403, "Permission check failed"),
        ("none", "/access/acl", 401, "No ticket"),
        ("root-token", "/access/ticket", 501, "Method 'GET /access/ticket' not implemented"),
    ],
)
def test_who_may_see_tokens(stage: Stage, caller: str, path: str, status: int, reason: str) -> None:
    reply = stage.ask("GET", path, caller)
    assert (reply.status, reply.reason) == (status, reason)


def test_token_created_by_api_has_separate_privileges_by_default(stage: Stage) -> None:
    made = stage.ask("POST", "/access/users/svc@pve/token/new", params={"expire": "2000000000"}).json["data"]
    assert made["full-tokenid"] == "svc@pve!new"
    assert made["info"] == {"expire": "2000000000", "privsep": 1}
    listed = {one["tokenid"]: one for one in stage.ask("GET", "/access/users/svc@pve/token").json["data"]}
    assert listed["new"] == {"expire": 2000000000, "privsep": 1, "tokenid": "new"}


def test_role_can_be_created_and_changed_and_grants_its_privileges(stage: Stage) -> None:
    assert stage.line("pveum role add Own --privs 'Sys.Audit VM.Audit'").exit_code == 0
    assert stage.line("pveum acl modify / --roles Own --tokens 'root@pam!sep'").exit_code == 0
    assert stage.ask("GET", "/nodes/pve1/status", "sep-token").status == 200
    assert stage.line("pveum role modify Own --privs VM.Audit").exit_code == 0
    assert stage.ask("GET", "/nodes/pve1/status", "sep-token").status == 403
    assert stage.line("pveum role modify Own --append 1 --privs Sys.Audit,SDN.Use").exit_code == 0
    held = stage.ask("GET", "/access/permissions", "sep-token", params={"path": "/"}).json["data"]["/"]
    assert held == {"SDN.Use": 1, "Sys.Audit": 1, "VM.Audit": 1}


@pytest.mark.parametrize(
    ("line", "said"),
    [
        ("role add PveOwn", "roleid: cannot use role ID starting with the (case-insensitive) 'PVE' namespace"),
        ("role add Own --privs VM.Monitor", "privs: invalid format - invalid privilege 'VM.Monitor'"),
        ("role add Administrator", "create role failed: role 'Administrator' already exists"),
        ("role modify PVEAdmin --privs VM.Audit", "auto-generated role 'PVEAdmin' cannot be modified"),
        ("role modify Own", "update role failed: role 'Own' does not exist"),
    ],
)
def test_invalid_role_is_refused(stage: Stage, line: str, said: str) -> None:
    refused = stage.line(f"pveum {line}")
    assert (refused.exit_code, said in refused.err) == (255, True), refused.err


@pytest.mark.parametrize(
    ("method", "path", "params"),
    [
        ("POST", "/access/roles", {"roleid": "Own"}),
        ("PUT", "/cluster/options", {"keyboard": "de"}),
    ],
)
def test_roles_and_options_are_for_those_who_may_change_them(
    stage: Stage, method: str, path: str, params: dict[str, str]
) -> None:
    assert stage.ask(method, path, "svc-token", params=params).status == 403


def test_non_propagating_privilege_is_shown_as_such(stage: Stage) -> None:
    stage.line("pveum acl modify /vms --propagate 0 --roles PVEAuditor --tokens 'root@pam!sep'")
    shown = stage.ask("GET", "/access/permissions", "sep-token").json["data"]
    assert set(shown) == {"/vms"} and set(shown["/vms"].values()) == {0}
    stage.line("pveum acl modify /vms --roles PVEAuditor --tokens 'root@pam!sep'")
    below = stage.ask("GET", "/access/permissions", "sep-token", params={"path": "/vms/100"}).json["data"]
    assert below["/vms/100"]["VM.Audit"] == 1


def test_privilege_to_create_vms_allows_granting_access_to_them(stage: Stage) -> None:
    given = {"path": "/vms/100", "roles": "PVEVMAdmin", "users": "svc@pve"}
    assert stage.ask("PUT", "/access/acl", "svc-token", params=given).status == 200
    denied = stage.ask("PUT", "/access/acl", "svc-token", params={**given, "path": "/vms"})
    assert denied.reason == "Permission check failed (/vms, Permissions.Modify)"
    assert {one["path"] for one in stage.ask("GET", "/access/acl", "svc-token").json["data"]} == {"/vms/100"}


def test_user_can_see_the_permissions_of_their_token(stage: Stage) -> None:
    def seen_of(userid: str) -> object:
        call = Api(stage.world).call("GET", "/access/permissions", {"userid": userid}, Caller("svc@pve"), "pve1")
        return stage.run(call).data

    assert seen_of("svc@pve!test") == seen_of("svc@pve") != {}
    with pytest.raises(ApiError, match=r"/access, Sys\.Audit"):
        seen_of("root@pam!test")


def test_user_sees_the_tasks_of_their_tokens_and_a_token_its_own_alone(stage: Stage) -> None:
    upid = stage.ask("POST", "/nodes/pve1/qemu", "svc-token", params={"vmid": "100"}).json["data"]
    stage.wait_for(upid)

    def seen_by(caller: Caller) -> list[str]:
        call = Api(stage.world).call("GET", "/nodes/pve1/tasks", {}, caller, "pve1")
        return [one["upid"] for one in stage.run(call).data]

    assert seen_by(Caller("svc@pve")) == seen_by(Caller("svc@pve", "test")) == [upid]
    assert seen_by(Caller("svc@pve", "another")) == seen_by(Caller("other@pve")) == []


def test_privileges_are_granted_and_revoked_on_the_command_line(stage: Stage) -> None:
    assert stage.ask("GET", "/nodes/pve1/status", "sep-token").status == 403
    assert stage.line("pveum acl modify / --roles PVEAuditor --tokens 'root@pam!sep'").exit_code == 0
    assert stage.ask("GET", "/nodes/pve1/status", "sep-token").status == 200
    assert "PVEAuditor" in stage.line("pveum acl list").out
    assert stage.line("pveum acl delete / --roles PVEAuditor --tokens 'root@pam!sep'").exit_code == 0
    assert stage.ask("GET", "/nodes/pve1/status", "sep-token").status == 403


def test_user_is_created_once(stage: Stage) -> None:
    assert stage.line("pveum user add new@pve").exit_code == 0
    again = stage.line("pveum user add new@pve")
    assert (again.exit_code, again.err) == (255, "create user failed: user 'new@pve' already exists\n")


def test_unknown_user_is_refused(stage: Stage) -> None:
    assert stage.line("pveum user token list nobody@pve").err == "no such user ('nobody@pve')\n"


def test_path_and_parameters_may_not_contradict_each_other(stage: Stage) -> None:
    reply = stage.ask("GET", "/nodes/pve1/qemu", params={"node": "pve2"})
    said = "duplicate parameter (already defined in URI) with conflicting values!"
    assert (reply.status, reply.json["errors"]) == (400, {"node": said})
    assert stage.ask("GET", "/nodes/pve1/qemu", params={"node": "pve1"}).status == 200


@pytest.mark.parametrize(
    ("params", "reason"),
    [
        ({"roles": "NoSuch", "users": "svc@pve"}, "role 'NoSuch' does not exist"),
        ({"roles": "PVEAuditor", "users": "nobody@pve"}, "user 'nobody@pve' does not exist"),
        ({"roles": "PVEAuditor", "groups": "staff"}, "group 'staff' does not exist"),
        ({"roles": "PVEAuditor", "tokens": "svc@pve!none"}, "no such token 'none' for user 'svc@pve'"),
        ({"roles": "PVEAuditor", "tokens": "nobody@pve!none"}, "no such user ('nobody@pve')"),
    ],
)
def test_role_can_be_granted_only_to_an_existing_principal(stage: Stage, params: dict[str, str], reason: str) -> None:
    reply = stage.ask("PUT", "/access/acl", params={"path": "/vms", **params})
    assert (reply.status, reply.reason) == (500, f"ACL update failed: {reason}")


def test_acl_needs_a_known_path_and_at_least_one_principal(stage: Stage) -> None:
    unknown = stage.ask("PUT", "/access/acl", params={"path": "/nowhere", "roles": "PVEAuditor", "users": "svc@pve"})
    assert unknown.json["errors"] == {"path": "invalid ACL path '/nowhere'"}
    nobody = stage.ask("PUT", "/access/acl", params={"path": "/vms", "roles": "PVEAuditor"})
    assert set(nobody.json["errors"]) == {"users", "groups", "tokens"}
    spelled = {"path": "vms//100/", "roles": "PVEAuditor", "users": "svc@pve"}
    assert stage.ask("PUT", "/access/acl", params=spelled).status == 200
    assert "/vms/100" in {one["path"] for one in stage.ask("GET", "/access/acl").json["data"]}
