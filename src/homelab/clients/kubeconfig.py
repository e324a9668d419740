"""Reads the credentials in kubeconfig files, and adds a cluster to the user's kubeconfig."""

from __future__ import annotations

import base64
import binascii
import hashlib
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import urlsplit

from homelab.errors import HomelabError
from homelab.model.settings import Secret
from homelab.runtime import private_files

# --- reading ----------------------------------------------------------------------------------------------------------


KINDS = ("clusters", "contexts", "users")
PROGRAMS = ("exec", "auth-provider")


class Access(NamedTuple):
    """The credentials of one context. `source` is the kubeconfig file, for messages."""

    source: Path
    authority_pem: str
    certificate_pem: str = ""
    key_pem: Secret | None = None
    token: Secret | None = None


class _Entry(NamedTuple):
    """A named cluster, context or user, and the file that defines it. Paths in it are relative to that file."""

    file: Path
    values: Mapping[str, Any]

    def text(self, key: str) -> str:
        return str(self.values.get(key) or "")

    def content(self, key: str) -> str:
        """The decoded value of `KEY-data`, else the content of the file that KEY names; empty if there is neither."""
        data = self.text(f"{key}-data")
        name = self.text(key)
        try:
            if data:
                return base64.b64decode(data, validate=True).decode("ascii")
            return (self.file.parent / name).read_text(encoding="ascii") if name else ""
        except (binascii.Error, UnicodeDecodeError) as error:
            raise _unusable(self.file, f"its {key} is not understood") from error
        except OSError as error:
            raise _unusable(self.file, f"its {key} cannot be read: {error.strerror}") from error


def read_access(
    files: Sequence[Path], hosts: Sequence[str], is_known: Callable[[str], bool] = lambda _: False
) -> Access | None:
    """The credentials of the context whose server is one of `hosts`, else of the current one; None if no file exists.

    Files are merged as by kubectl: the first definition of a name or of the current context counts. If several contexts
    have such a server, as after a cluster was rebuilt, those with a CA that `is_known` come first, and of them
    CONTEXT, which `kubeconfig` renews. Raises HomelabError if the context cannot be used.
    """
    documents = {file: document for file in files if (document := _document(file)) is not None}
    if not documents:
        return None
    entries = {kind: _merged(documents, kind) for kind in KINDS}
    context = _choose_context(entries, hosts, _current_name(documents), is_known)
    if context is None:
        raise _unusable(next(iter(documents)), "it has no current context")
    cluster = entries["clusters"].get(context.text("cluster"))
    user = entries["users"].get(context.text("user"))
    if cluster is None or user is None:
        raise _unusable(context.file, "its context names a cluster or user that is not there")
    return _access(cluster, user)


def _current_name(documents: Mapping[Path, Mapping[str, Any]]) -> str:
    return next((name for one in documents.values() if (name := str(one.get("current-context") or ""))), "")


def _choose_context(
    entries: Mapping[str, Mapping[str, _Entry]], hosts: Sequence[str], current: str, is_known: Callable[[str], bool]
) -> _Entry | None:
    def host_of(context: _Entry) -> str:
        cluster = entries["clusters"].get(context.text("cluster"))
        with suppress(ValueError):  # a mistake in the entry of another cluster
            return urlsplit(cluster.text("server")).hostname or "" if cluster else ""
        return ""

    def has_known_authority(context: _Entry) -> bool:
        with suppress(HomelabError):
            return is_known(entries["clusters"][context.text("cluster")].content("certificate-authority"))
        return False

    contexts = entries["contexts"]
    current_context = contexts.get(current)
    matching = [context for context in contexts.values() if host_of(context) in hosts]
    of_known = list(filter(has_known_authority, matching))
    if contexts.get(CONTEXT) in of_known:
        return contexts[CONTEXT]
    matching = of_known or matching
    return current_context if current_context in matching or not matching else matching[0]


def _access(cluster: _Entry, user: _Entry) -> Access:
    for program in PROGRAMS:
        if user.values.get(program):
            raise _unusable(user.file, f"its user logs in by a program ({program}), and homelab runs none")
    authority = cluster.content("certificate-authority")
    if not authority or cluster.values.get("insecure-skip-tls-verify"):
        raise _unusable(cluster.file, "it has no CA for the cluster (certificate-authority-data)")
    certificate = user.content("client-certificate")
    key = user.content("client-key")
    token = user.text("token")
    if not (certificate and key) and not token:
        raise _unusable(user.file, "its user has neither a client certificate nor a token")
    return Access(user.file, authority, certificate, Secret(key) if key else None, Secret(token) if token else None)


def _document(file: Path) -> Mapping[str, Any] | None:
    """The parsed file; None if it does not exist, or is empty."""
    try:
        text = file.read_text(encoding="utf-8")
        return _parsed(text, file) if text.strip() else None
    except FileNotFoundError:
        return None
    except OSError as error:
        raise _unusable(file, f"it cannot be read: {error.strerror}") from error
    except UnicodeDecodeError as error:
        raise _unusable(file, "it is not YAML") from error


def _parsed(text: str, file: Path) -> Mapping[str, Any]:
    import yaml

    try:
        document: Any = yaml.load(text, Loader=getattr(yaml, "CSafeLoader", yaml.SafeLoader))
    except yaml.YAMLError as error:
        raise _unusable(file, "it is not YAML") from error
    if not isinstance(document, dict):
        raise _unusable(file, "it holds no keys")
    return document


def _merged(documents: Mapping[Path, Mapping[str, Any]], kind: str) -> dict[str, _Entry]:
    """All entries of a kind by name. If several files define a name, the first counts."""
    found: dict[str, _Entry] = {}
    for file, document in documents.items():
        try:
            for entry in document.get(kind) or []:
                found.setdefault(str(entry["name"]), _Entry(file, dict(entry[kind.removesuffix("s")] or {})))
        except (KeyError, TypeError, ValueError) as error:
            raise _unusable(file, f"its {kind} are not understood") from error
    return found


def _unusable(file: Path, why: str) -> HomelabError:
    return HomelabError(
        f"the kubeconfig {file} is not used", why, "set KUBECONFIG (for `kubeconfig`: --output) to another file"
    )


# --- writing ----------------------------------------------------------------------------------------------------------


CONTEXT = "homelab"
"""The name of the cluster, its user and its context in the user's kubeconfig; CONTEXT-2 and so on where it is taken."""


class NewContext(NamedTuple):
    """The kubeconfig `document` with a cluster added as the context `name`."""

    document: dict[str, Any]
    name: str

    @property
    def is_current(self) -> bool:
        return self.document.get("current-context") == self.name


def access_in(text: str, source: Path) -> Access:
    """The credentials in the kubeconfig that k3s writes for its administrator. `source` is its name in messages."""
    document = _parsed(text, source)
    entries = {kind: _merged({source: document}, kind) for kind in KINDS}
    if not entries["clusters"] or not entries["users"]:
        raise _unusable(source, "it names no cluster and user")
    return _access(next(iter(entries["clusters"].values())), next(iter(entries["users"].values())))


def add_context(path: Path, text: str, url: str, merged: Sequence[Path] = ()) -> NewContext:
    """Add the cluster at `url` to the kubeconfig at `path`, with the credentials in the kubeconfig `text` of k3s.

    `merged` are the files that kubectl reads together (KUBECONFIG); `path` may be one of them. Raises HomelabError if
    the file cannot be read or written.
    """
    import yaml

    before = _document(path) or {"apiVersion": "v1", "kind": "Config"}
    new = with_context(dict(before), _parsed(text, Path("k3s.yaml")), url, path, _read_beside(path, merged))
    try:
        private_files.make_folder(path.resolve().parent)
        private_files.write_whole(path.resolve(), yaml.safe_dump(new.document, sort_keys=False))
    except OSError as error:
        cure = "name another file with --output"
        raise HomelabError(f"{path} cannot be written", error.strerror or type(error).__name__, cure) from error
    return new


def with_cluster_alone(text: str, url: str) -> str:
    """A kubeconfig with nothing but the cluster at `url`, with the credentials in the kubeconfig `text` of k3s."""
    import yaml

    source = Path("k3s.yaml")
    new = with_context({"apiVersion": "v1", "kind": "Config"}, _parsed(text, source), url, source)
    return yaml.safe_dump(new.document, sort_keys=False)


def is_current(files: Sequence[Path], text: str, url: str) -> bool:
    """Does kubectl, with these files, use the cluster at `url` whose kubeconfig is `text`? False if that is unclear."""
    with suppress(HomelabError):
        documents = {file: document for file in files if (document := _document(file))}
        context = _merged(documents, "contexts").get(_current_name(documents))
        cluster = _merged(documents, "clusters").get(context.text("cluster")) if context else None
        if cluster and cluster.text("server") == url:
            return cluster.content("certificate-authority") == access_in(text, Path("k3s.yaml")).authority_pem
    return False


def _read_beside(path: Path, merged: Sequence[Path]) -> list[Mapping[str, Any]]:
    """The other files of `merged`, if `path` is one of them. Leaves out those that cannot be read."""
    files = {file.resolve() for file in merged}
    if path.resolve() not in files:
        return []
    found: list[Mapping[str, Any]] = []
    for file in files - {path.resolve()}:
        with suppress(HomelabError):
            found += [document] if (document := _document(file)) else []
    return found


def with_context(
    document: dict[str, Any],
    new: Mapping[str, Any],
    url: str,
    path: Path,
    beside: Sequence[Mapping[str, Any]] = (),
) -> NewContext:
    """Add the cluster and user of the kubeconfig `new`, or renew them if an earlier run has added them.

    Whatever else is there keeps its name and content, and kubectl goes on using the context that it used. `beside` are
    the kubeconfigs that kubectl reads together with this one; `path` is for messages.
    """
    for kind in KINDS:
        _merged({path: document}, kind)  # raises if kubectl could not read the file either
    entries = {kind: [dict(one) for one in document.get(kind) or []] for kind in KINDS}
    values = {
        "clusters": {**new["clusters"][0]["cluster"], "server": url},
        "users": dict(new["users"][0]["user"]),
    }
    taken = {str(one.get("name")) for other in (document, *beside) for kind in KINDS for one in other.get(kind) or []}
    names = [CONTEXT, *(f"{CONTEXT}-{number}" for number in range(2, len(taken) + 3))]
    name = next((one for one in names if _is_same_access(entries, one, values)), "")
    name = name or next(one for one in names if one not in taken)
    before = _values_of(entries, "contexts", name)
    values["contexts"] = {**before, "cluster": name, "user": name}  # with the namespace that a person chose
    is_first = not any(one.get("contexts") or one.get("current-context") for one in (document, *beside))
    for kind in KINDS:
        others = [one for one in entries[kind] if one["name"] != name]
        entries[kind] = [*others, {"name": name, kind.removesuffix("s"): values[kind]}]
    return NewContext({**document, **entries, **({"current-context": name} if is_first else {})}, name)


def _is_same_access(
    entries: Mapping[str, Sequence[Mapping[str, Any]]], name: str, new: Mapping[str, Mapping[str, Any]]
) -> bool:
    """Does the context of this name lead to the same cluster, with credentials of the same kind under the same name?"""
    cluster, user, context = (_values_of(entries, kind, name) for kind in ("clusters", "users", "contexts"))
    authority = "certificate-authority-data"
    is_same_cluster = cluster.get(authority) == new["clusters"].get(authority) is not None
    is_own_user = (context.get("cluster"), context.get("user")) == (name, name) and user.keys() == new["users"].keys()
    return is_same_cluster and is_own_user


def _values_of(entries: Mapping[str, Sequence[Mapping[str, Any]]], kind: str, name: str) -> Mapping[str, Any]:
    """The content of a named cluster, user or context; empty if there is none."""
    found = next((one.get(kind.removesuffix("s")) for one in entries[kind] if one["name"] == name), None)
    return found if isinstance(found, Mapping) else {}


# --- the file that kubectl reads by itself ----------------------------------------------------------------------------


class DefaultFile(NamedTuple):
    """~/.kube/config. homelab writes it only where there is none, and may replace or delete only what it wrote.

    Its first line has a checksum of the rest and of `env_id`. So any change makes it the user's file, and the cluster
    of another `.env` never takes its place.
    """

    path: Path
    env_id: str

    def is_ours(self) -> bool:
        try:
            text = self.path.read_text(encoding="utf-8")
        except (OSError, UnicodeDecodeError):
            return False
        return not self.path.is_symlink() and text == self._marked(text.partition("\n")[2])

    def write(self, kubeconfig: str, *, may_create: bool) -> bool:
        """Replace our file, or create one; returns whether it did. Raises HomelabError if it cannot be written."""
        try:
            if self.is_ours():
                private_files.write_whole(self.path, self._marked(kubeconfig))
            elif may_create and not (self.path.exists() or self.path.is_symlink()):
                private_files.write_new(self.path, self._marked(kubeconfig))
            else:
                return False
        except OSError as error:
            raise HomelabError(f"{self.path} cannot be written", str(error.strerror)) from error
        return True

    def remove(self) -> bool:
        """Delete our file; returns whether it did."""
        with suppress(OSError):
            if self.is_ours():
                self.path.unlink()
                return True
        return False

    def _marked(self, kubeconfig: str) -> str:
        checksum = hashlib.sha256(f"{self.env_id}\n{kubeconfig}".encode(errors="replace")).hexdigest()[:16]
        return f"# Written by homelab, which renews or deletes it until you change it ({checksum}).\n{kubeconfig}"
