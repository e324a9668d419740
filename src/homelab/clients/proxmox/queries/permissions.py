"""Reads what the API token may do. That is asked only over the API, because root over SSH may do everything."""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from typing import Any

from homelab.clients.proxmox.connection import NodeConnection
from homelab.clients.proxmox.parsers import expect_object, get_int, get_text
from homelab.clients.proxmox.queries.routes import Routes
from homelab.clients.proxmox.transport import Params
from homelab.errors import or_none
from homelab.model import TagRules

PERMISSIONS_CACHE_S = 60.0
"""Long enough for a plan and the creation that follows it. See also `watching_permissions`."""


class PermissionQueries(Routes):
    def sees_all_vms(self) -> bool:
        """Return whether VM lists are complete, which needs VM.Audit on /vms or root over SSH on all connections.

        A single connection that uses the API token makes VM.Audit necessary, because any connection may serve the list.
        The result is never taken from the cache.
        """
        is_root = bool(self.links) and not self._token_links()
        return is_root or self.granted("/vms", max_age_s=0).get("VM.Audit") == 1

    def granted(self, path: str, *, node: str = "", max_age_s: float = PERMISSIONS_CACHE_S) -> Mapping[str, int]:
        """Return the token's privileges on a path. A value of 1 means that the privilege propagates to the paths below.

        Every node gives the same response. Querying `node` first spreads the load.
        """
        return self._cached(lambda: self._read_permissions(path, node), "permissions", path, max_age_s=max_age_s)

    @contextmanager
    def watching_permissions(self, node: str) -> Iterator[None]:
        """Clear the cache after a long step, such as an upload, unless the token's permissions have stayed the same.

        The list of all its permissions is compared before and after the step. That list cannot replace the reads of
        single paths in `granted`, because it leaves out what they inherit.
        """
        read_all = partial(self._read_with_token, "/access/permissions", node=node)
        has_cached_permissions = any(key[0] == "permissions" for key in list(self._cache))
        before = or_none(read_all) if has_cached_permissions else None
        is_unchanged = False
        try:
            yield
            is_unchanged = bool(before) and or_none(read_all) == before
        finally:
            if not is_unchanged:
                self._cache.clear()

    def _read_permissions(self, path: str, node: str = "") -> Mapping[str, int]:
        data = expect_object(self._read_with_token("/access/permissions", {"path": path}, node), "permissions")
        privileges = expect_object(data.get(path, {}), "permissions")
        return {name: get_int(privileges, name) for name in privileges}

    def tag_rules(self) -> TagRules:
        """Return the rules for setting tags. Without Sys.Audit on /, Proxmox returns only the list of allowed tags."""
        return self._cached(self._read_tag_rules, "tag rules")

    def _read_tag_rules(self) -> TagRules:
        data = expect_object(self._read_with_token("/cluster/options"), "cluster options")
        access = expect_object(data.get("user-tag-access") or {}, "user-tag-access")
        return TagRules(
            get_text(access, "user-allow") or "free",
            _parse_tags(data, "allowed-tags"),
            _parse_tags(data, "registered-tags"),
        )

    def _token_links(self) -> list[NodeConnection]:
        return [link for link in self.links.values() if not link.uses_ssh]

    def _read_with_token(self, path: str, params: Params | None = None, node: str = "") -> Any:
        """Send a GET through a connection that uses the API, trying that of `node` first."""
        return self._read_through(sorted(self._token_links(), key=lambda link: link.node != node), path, params)


def _parse_tags(row: Mapping[str, Any], key: str) -> frozenset[str]:
    value = row.get(key) or []
    return frozenset(map(str, value)) if isinstance(value, list) else frozenset(get_text(row, key).split(";"))
