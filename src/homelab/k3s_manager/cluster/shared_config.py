"""Reads from a k3s server what new members take over: settings, files that they name, components not to deploy."""

from __future__ import annotations

import posixpath
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from homelab.clients.ssh.shell import run_all
from homelab.errors import Misunderstood, Problem, Refused
from homelab.guest.files import k3s_files
from homelab.k3s_manager.cluster import k3s_config
from homelab.k3s_manager.cluster.server import REGISTRIES, K3sServer, last_line
from homelab.model import K3sNode
from homelab.model.settings import Secret

MANIFESTS = "server/manifests"
"""The folder of the packaged components, relative to k3s's data folder."""
SKIP = ".skip"
"""k3s does not deploy NAME.yaml, whose settings are then the owner's, if there is a file NAME.yaml.skip beside it."""
PRIVATE = "600"
LOCAL_DATASTORE = re.compile(r"sqlite|.*(?:[@/(](?:localhost|127\.|\[::1)|\(/)")
"""An address of the datastore that another server would take for its own machine."""
LARGEST_BYTES = 1 << 20
NO_SECRET = Secret("")


@dataclass(frozen=True, slots=True)
class CopiedFile:
    """A file that settings name. It may hold keys."""

    path: str
    mode: str
    content: bytes = field(repr=False)


class Obstacle(NamedTuple):
    """Why a new server would lack what the others have. `can_be_removed`: a new VM can be a server after the cure."""

    problem: Problem
    can_be_removed: bool


@dataclass(frozen=True, slots=True)
class Inheritance:
    """What a server passes on. With an `obstacle`, a new VM becomes an agent.

    `for_members` and `member_files` are for agents and servers, `for_servers` and `server_files` for servers alone.
    `skipped` are the names of its `.skip` files, `registries` is its registries.yaml. `not_yet_running` says which
    settings its k3s will have only after a restart, while a new server has them at once.
    """

    for_servers: k3s_config.Settings = field(default_factory=dict, repr=False)
    for_members: k3s_config.Settings = field(default_factory=dict, repr=False)
    server_files: tuple[CopiedFile, ...] = ()
    member_files: tuple[CopiedFile, ...] = ()
    skipped: tuple[str, ...] = ()
    registries: Secret = NO_SECRET
    obstacle: Obstacle | None = None
    not_yet_running: Problem | None = None

    @property
    def secrets(self) -> tuple[Secret, ...]:
        """Values that must not appear in any output."""
        found = {**self.for_servers, **self.for_members}
        return tuple(Secret(str(found[name])) for name in k3s_config.SECRETS if found.get(name))

    @property
    def has_datastore(self) -> bool:
        """Do the servers share a database outside, instead of joining one another?"""
        return k3s_config.DATASTORE in self.for_servers

    @property
    def has_vpn(self) -> bool:
        return any(name.startswith("vpn-auth") for name in self.for_members)


def read_inheritance(server: K3sServer, settings: k3s_config.Settings, nodes: Iterable[K3sNode]) -> Inheritance:
    """What a server with these settings passes on. Raises HomelabError if it cannot be read."""
    own = next((node for node in nodes if server.address in node.addresses), None)
    for_servers = k3s_config.shared_by_servers(settings)
    for_members = k3s_config.shared_by_members(settings)
    registries = server.file(str(settings.get("private-registry") or REGISTRIES)) or ""
    member_files, _ = _read_files(server, [*_named_in_settings(for_members), *_named_in_file(REGISTRIES, registries)])
    server_files, missing = _read_files(server, _named_in_settings(for_servers))
    return Inheritance(
        for_servers,
        for_members,
        server_files,
        member_files,
        tuple(map(posixpath.basename, _skip_files(server, settings))),
        Secret(registries),
        _obstacle(server, str(for_servers.get(k3s_config.DATASTORE, "")), missing),
        _not_yet_running(own, settings) if own else None,
    )


def read_setup(server: K3sServer, unit: str) -> tuple[tuple[CopiedFile, ...], list[str]]:
    """All files that make this server what it is, and why some that it needs are not among them.

    Raises HomelabError. For the files see backup.contents.ServerFiles.
    """
    found: dict[str, CopiedFile] = {}

    def text_of(path: str) -> str | None:
        if (text := server.file(path)) is not None:
            found[path] = CopiedFile(path, PRIVATE, text.encode())
        return text

    settings = k3s_config.read_settings(unit, text_of, server.names_in, server.where)
    named, missing = _read_files(server, _read_by_k3s(settings))
    skips = (CopiedFile(path, PRIVATE, b"") for path in _skip_files(server, settings))
    by_path = {posixpath.normpath(file.path): file for file in (*found.values(), *named, *skips)}
    return tuple(replace(file, path=path) for path, file in by_path.items()), [file.why for file in missing]


def paths_named_by(settings: k3s_config.Settings, text_of: Callable[[str], str | None]) -> set[str]:
    """Where read_setup looks for the files that these settings name, and for those that the files name."""
    found: set[str] = set()
    left = _read_by_k3s(settings)
    while left:
        for path in set(map(posixpath.normpath, left.pop().paths)) - found:
            found.add(path)
            left += _named_in_file(path, text_of(path) or "")
    return found


def _read_by_k3s(settings: k3s_config.Settings) -> list[Named]:
    return [Named((REGISTRIES,), "k3s", is_needed=False), *_named_in_settings(settings)]


def _skip_files(server: K3sServer, settings: k3s_config.Settings) -> list[str]:
    manifests = f"{k3s_config.data_folder(settings)}/{MANIFESTS}"
    return [f"{manifests}/{name}" for name in server.names_in(manifests) if name.endswith(SKIP)]


def _not_yet_running(node: K3sNode, settings: k3s_config.Settings) -> Problem | None:
    if not (changed := k3s_config.differences({"files": settings, "k3s": node.settings})):
        return None
    return Problem(
        f"k3s on {node.name} has not been restarted since its settings were changed",
        f"a new server applies the new ones to the whole cluster: {', '.join(changed)}",
        "restart k3s on the servers, one after the other: sudo systemctl restart k3s",
    )


def _obstacle(server: K3sServer, datastore: str, missing: Sequence[MissingFile]) -> Obstacle | None:
    what = "a new k3s server could not get the settings of the others"
    by_hand = "a further server has to be set up by hand"
    if LOCAL_DATASTORE.match(datastore):
        why = f"the data of the cluster is on {server.where} alone (datastore-endpoint)"
        return Obstacle(Problem(what, why, by_hand), can_be_removed=False)
    if not missing:
        return None
    can_be_removed = all(file.is_absent for file in missing)
    cure = "put it there: k3s needs it at its next start too" if can_be_removed else by_hand
    return Obstacle(Problem(what, "; ".join(file.why for file in missing), cure), can_be_removed)


# --- files that settings name -----------------------------------------------------------------------------------------


class Named(NamedTuple):
    """A k3s_files.Reference, with the setting or file that contains it."""

    paths: tuple[str, ...]
    where: str
    is_needed: bool


class MissingFile(NamedTuple):
    """Why a new server could not have a file. `is_absent`: it is not on the present server either."""

    why: str
    is_absent: bool


def _named_in_settings(settings: k3s_config.Settings) -> Iterator[Named]:
    for name, value in settings.items():
        if name not in k3s_config.SECRETS:  # a part of the value would end up in a command line
            yield from (Named(one.paths, name, one.is_required) for one in k3s_files.setting_references(name, value))


def _named_in_file(file: str, text: str) -> Iterator[Named]:
    return (Named(one.paths, file, one.is_required) for one in k3s_files.document_references(file, text))


def _read_files(server: K3sServer, named: Iterable[Named]) -> tuple[tuple[CopiedFile, ...], tuple[MissingFile, ...]]:
    """The files with those that they name themselves, and those that another server could not have."""
    found: dict[str, CopiedFile] = {}
    missing: list[MissingFile] = []
    left = list(named)
    for _ in range(k3s_files.MAX_DEPTH):
        left = [one for one in dict.fromkeys(left) if found.keys().isdisjoint(one.paths)]
        kinds = _kinds(server, {path for one in left for path in one.paths})
        for one in left:
            path = next((path for path in one.paths if path in kinds), one.paths[0])
            kind = kinds.get(path)
            if why := _why_not(one, kind):
                text = f"{path}, which {one.where} names on {server.where}, {why}"
                missing.append(MissingFile(text, is_absent=kind is None))
        paths = [path for path, kind in kinds.items() if kind.is_file and kind.size_bytes <= LARGEST_BYTES]
        read = run_all(server.remote, [["sudo", "-n", "cat", path] for path in paths])
        left = []
        for path, result in zip(paths, read, strict=True):
            if result.exit_code or len(result.raw_stdout) != kinds[path].size_bytes:
                why = last_line(result.stderr) if result.exit_code else "it did not arrive whole"
                raise Refused(f"{server.where}: {path} cannot be read", why, "run again", status=result.exit_code)
            found[path] = CopiedFile(path, kinds[path].mode, result.raw_stdout)
            left += _named_in_file(path, result.stdout)
        if not left:
            break
    return tuple(found.values()), tuple(dict.fromkeys(missing))


class Kind(NamedTuple):
    """What is at a path. `kind` is in the words of `stat`, such as `regular file` or `socket`."""

    mode: str
    size_bytes: int
    kind: str

    @property
    def is_file(self) -> bool:
        return self.kind.startswith("regular")


def _kinds(server: K3sServer, paths: Iterable[str]) -> dict[str, Kind]:
    """What is at these paths on the server; nothing for those that do not exist. Raises Misunderstood if unknown."""
    if not (wanted := sorted(paths)):
        return {}
    listed = server.attempt(["sudo", "-n", "stat", "-L", "-c", "%a:%s:%F:%n", *wanted])
    rows = (re.fullmatch(r"([0-7]+):(\d+):([^:]+):(/.*)", line) for line in listed.stdout.splitlines())
    found = {row[4]: Kind(row[1], int(row[2]), row[3]) for row in rows if row}
    absent = [path for path in wanted if path not in found]
    unknown = [path for path in absent if path not in listed.stderr]
    if unknown and listed.stderr.count("stat: ") < len(absent):  # its messages escape quotes and accents
        why = f"stat does not say what is at {unknown[0]}"
        raise Misunderstood(f"{server.where}: the files of k3s's settings cannot be read", why, "run again")
    return found


def _why_not(named: Named, kind: Kind | None) -> str:
    """Why a new server could not have what is at that path; empty if it could, or needs nothing there."""
    if kind is None:
        return "is not there" if named.is_needed else ""
    if kind.is_file:
        return f"is larger than {LARGEST_BYTES >> 20} MiB" if kind.size_bytes > LARGEST_BYTES else ""
    return "" if kind.kind == "directory" else f"is no file but a {kind.kind}: a program has to run there"
