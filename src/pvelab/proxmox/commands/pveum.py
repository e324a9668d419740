"""pveum: manages users, tokens, roles and ACLs from a node's shell."""

from __future__ import annotations

from pvelab.proxmox.commands.tool import FORMAT_OPTIONS, Entry, Invocation, call_and_show

ACL = "/access/acl"
TOKENS = "/access/users/{userid}/token"


async def delete_acl(run: Invocation) -> int:
    """pveum acl delete: an ACL update that removes the entry."""
    await run.call("PUT", ACL, {**run.params, "delete": "1"})
    return 0


def _shows(usage: str, method: str, path: str) -> Entry:
    return Entry(f"pveum {usage}", method, path, call_and_show, FORMAT_OPTIONS)


PVEUM = (
    Entry("pveum acl delete <path> --roles <string> [OPTIONS]", "PUT", ACL, delete_acl),
    _shows("acl list  [FORMAT_OPTIONS]", "GET", ACL),
    Entry("pveum acl modify <path> --roles <string> [OPTIONS]", "PUT", ACL),
    Entry("pveum role add <roleid> [OPTIONS]", "POST", "/access/roles"),
    Entry("pveum role modify <roleid> [OPTIONS]", "PUT", "/access/roles/{roleid}"),
    Entry("pveum user add <userid> [OPTIONS]", "POST", "/access/users"),
    _shows("user token add <userid> <tokenid> [OPTIONS] [FORMAT_OPTIONS]", "POST", TOKENS + "/{tokenid}"),
    _shows("user token delete <userid> <tokenid> [FORMAT_OPTIONS]", "DELETE", TOKENS + "/{tokenid}"),
    _shows("user token list <userid> [FORMAT_OPTIONS]", "GET", TOKENS),
    _shows("user token modify <userid> <tokenid> [OPTIONS] [FORMAT_OPTIONS]", "PUT", TOKENS + "/{tokenid}"),
)
ALIASES = {"user token remove": "user token delete"}
