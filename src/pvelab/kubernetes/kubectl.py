"""`k3s kubectl` on a server, with the subcommands that inspect, drain and remove nodes."""

from __future__ import annotations

import json
import re
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache
from http import HTTPStatus
from typing import TYPE_CHECKING
from urllib.parse import parse_qsl, urlsplit

import yaml

from pvelab.guest.timestamps import timestamp
from pvelab.k3s.cluster import API_NOT_READY, ETCD_STOPPED
from pvelab.k3s.files import KUBECONFIG
from pvelab.kubernetes import kube_api, kube_apps, kube_busybox, kube_pods
from pvelab.kubernetes.kube_nodes import parse_taint
from pvelab.kubernetes.kube_objects import KINDS, Document, Kind, KubeError, value_at
from pvelab.kubernetes.kube_pods import is_finished, owner_kind
from pvelab.kubernetes.kube_table import cells_of, is_wide
from pvelab.network.machines import read_options

if TYPE_CHECKING:
    from pvelab.guest.machine import GuestMachine
    from pvelab.k3s.cluster import Cluster
    from pvelab.network.machines import Process

_FLAGS = (
    "ignore-not-found",
    "no-headers",
    "overwrite",
    "ignore-daemonsets",
    "delete-emptydir-data",
    "force",
    "save-config",
)
_VALUES = (
    "request-timeout=",
    "timeout=",
    "field-selector=",
    "raw=",
    "pod-selector=",
    "patch=",
    "type=",
    "wait=",
    "replicas=",
    "current-replicas=",
    "skip-wait-for-delete-timeout=",
)
_DURATION = re.compile(r"(\d+)([smh]?)")
_UNITS_S = {"": 1.0, "s": 1.0, "m": 60.0, "h": 3600.0}
_SERVER_TIMEOUT_S = 60.0
_NO_RESPONSE = (
    "the server was unable to return a response in the time allotted, but may still be processing the request"
)
_FOREVER_S = 7 * 24 * 3600.0
_LOOK_S, _RETRY_S = 1, 5
_NO_VERSION = {"resourceVersion": "", "selfLink": ""}


class KubectlError(Exception):
    """An error that kubectl prints to stderr before it exits with 1."""


@dataclass(frozen=True, slots=True)
class Call:
    """One kubectl command against a responding cluster. `words` are the arguments after the subcommand."""

    guest: GuestMachine
    process: Process
    cluster: Cluster
    options: Mapping[str, str]
    words: list[str]

    def place(self, kind: Kind) -> str:
        """The namespace of one object."""
        return self.options.get("-n", "default") if kind.is_namespaced else ""

    @property
    def timeout_s(self) -> float:
        """How long to wait for what was asked."""
        return seconds(self.options.get("--timeout", "0")) or _FOREVER_S


async def kubectl(guest: GuestMachine, process: Process) -> int:
    """`kubectl VERB ...`, with the credentials in k3s's own kubeconfig."""
    options, words = read_options(process, "An:o:f:p:", (*_FLAGS, *_VALUES))
    verb, *rest = words or ["help"]
    try:
        if verb not in _VERBS:
            raise KubectlError(f'error: unknown command "{verb}" for "kubectl"')
        cluster = await _connect(guest, process, seconds(options.get("--request-timeout", "0")))
        await _VERBS[verb](Call(guest, process, cluster, options, rest))
    except KubectlError as problem:
        process.print_error(str(problem))
    except KubeError as error:
        process.print_error(f"Error from server ({error.reason}): {error.message}")
    else:
        return 0
    return 1


async def _connect(guest: GuestMachine, process: Process, patience_s: float) -> Cluster:
    """The cluster of this machine's own server. Raises KubectlError."""
    if not guest.files.exists(KUBECONFIG):
        raise KubectlError(
            "The connection to the server localhost:8080 was refused - did you specify the right host or port?"
        )
    try:
        guest.files.read(KUBECONFIG, process.user)
    except PermissionError:
        text = f'error: error loading config file "{KUBECONFIG}": open {KUBECONFIG}: permission denied'
        raise KubectlError(text) from None
    endpoint = guest.surroundings.clusters.endpoints.get(guest.address)
    if endpoint is None and "json" in process.argv:
        process.print(_indented(json.dumps({"apiVersion": "v1", "items": [], "kind": "List", "metadata": _NO_VERSION})))
    if endpoint is None:
        raise KubectlError(
            "The connection to the server 127.0.0.1:6443 was refused - did you specify the right host or port?"
        )
    if endpoint.now() > endpoint.ends.first:
        raise KubectlError("error: You must be logged in to the server (Unauthorized)")
    if endpoint.is_removed_from_etcd:
        raise KubectlError(f"Error from server: {ETCD_STOPPED}")
    if endpoint.address in endpoint.cluster.starting:
        text = f'an error on the server ("{API_NOT_READY}") has prevented the request from succeeding'
        raise KubeError(500, "InternalError", text)
    if not endpoint.is_available:
        if not 0 < patience_s < _SERVER_TIMEOUT_S:
            await guest.clock.sleep(_SERVER_TIMEOUT_S)
            raise KubeError(504, "Timeout", _NO_RESPONSE)
        await guest.clock.sleep(patience_s)
        text = "net/http: request canceled (Client.Timeout exceeded while awaiting headers)"
        raise KubectlError(f"Unable to connect to the server: {text}")
    return endpoint.cluster


def seconds(text: str) -> float:
    """A duration such as 1m30s."""
    return sum(float(number) * _UNITS_S[unit] for number, unit in _DURATION.findall(text))


def _target(call: Call, words: Sequence[str]) -> tuple[Kind, list[str]]:
    """Kind and names, from `node X Y` or `node/X`. Raises KubectlError."""
    if not words:
        raise KubectlError("error: You must specify the type of resource.")
    word, _, name = words[0].partition("/")
    kind = _kind(word, filter(call.cluster.store.serves, KINDS.values()))
    return kind, [*([name] if name else []), *words[1:]]


def _kind(word: str, kinds: Iterable[Kind]) -> Kind:
    """From `pods`, `Pod`, `po`, `volumes.longhorn.io` or `deployments.v1.apps`. Raises KubectlError."""
    name, _, group = word.lower().partition(".")
    for kind in kinds:
        is_named = name and name in (kind.plural, kind.name.lower(), kind.short)
        if is_named and group in ("", kind.group, f"{kind.release}.{kind.group}"):
            return kind
    raise _unknown(word)


def _unknown(word: str) -> KubectlError:
    return KubectlError(f'error: the server doesn\'t have a resource type "{word.partition(".")[0]}"')


# --- get --------------------------------------------------------------------------------------------------------------


async def _get(call: Call) -> None:
    if "--raw" in call.options:
        call.process.out += _raw(call.cluster, call.options["--raw"])
        return
    failures, listed = [], []
    targets = [_target(call, [word, *call.words[1:]]) for word in "".join(call.words[:1]).split(",")]
    for kind, names in targets:
        if kind.plural == "leases":
            call.cluster.renew_leases()
        if names:
            found = [call.cluster.store.find(kind.key, name, call.place(kind)) for name in names]
            missing = [name for name, document in zip(names, found, strict=True) if document is None]
            failures += [f'Error from server (NotFound): {kind.qualified} "{name}" not found' for name in missing]
            documents = [document for document in found if document]
        else:
            place = None if "-A" in call.options or not kind.is_namespaced else call.place(kind)
            documents = call.cluster.store.list(kind.key, place, call.options.get("--field-selector", ""))
        if documents or not names:
            listed.append((kind, kube_pods.counted(call.cluster, kind.plural, documents)))
    if len(listed) > 1 and call.options.get("-o") == "json":
        listed = [(listed[0][0], [document for _, documents in listed for document in documents])]
    for kind, documents in listed:
        _print(call, kind, documents, is_list=len(targets) > 1 or len(targets[0][1]) != 1)
    if failures and "--ignore-not-found" not in call.options:
        raise KubectlError("\n".join(failures))


def _raw(cluster: Cluster, path: str) -> bytes:
    """What the API answers to a GET, as it is. Raises KubeError."""
    if path in kube_api.HEALTH:
        return b"ok"
    url = urlsplit(path)
    code, document = kube_api.answer(cluster, kube_api.Request("GET", url.path, dict(parse_qsl(url.query))))
    if code != HTTPStatus.OK:
        raise KubeError(code, document["reason"], document["message"])
    return json.dumps(document, separators=(",", ":")).encode() + b"\n"


def _print(call: Call, kind: Kind, documents: Sequence[Document], *, is_list: bool) -> None:
    output = call.options.get("-o", "")
    whole = {"apiVersion": "v1", "items": documents, "kind": "List", "metadata": {"resourceVersion": ""}}
    path = re.fullmatch(r"jsonpath=\{\.([\w.]+)\}", output)
    if output == "json":
        call.process.print(_indented(json.dumps(whole if is_list else documents[0], sort_keys=True)))
    elif output == "name":
        call.process.out += "".join(f"{kind.shown}/{one['metadata']['name']}\n" for one in documents).encode()
    elif path:
        call.process.out += str(value_at(whole if is_list else documents[0], path[1]) or "").encode()
    elif output not in ("", "wide"):
        raise KubectlError(
            f"error: the lab's kubectl has no output {output!r}: give json, name, wide or jsonpath={{.PATH}}"
        )
    elif not documents:
        call.process.print_error("No resources found")
    else:
        call.process.print(table(_rows(call, kind, documents)))


@lru_cache(maxsize=64)
def _indented(text: str) -> str:
    """Format JSON as kubectl does. Most responses repeat, and indenting them is the slowest part."""
    return json.dumps(json.loads(text), indent=4, ensure_ascii=False)


def _rows(call: Call, kind: Kind, documents: Sequence[Document]) -> Iterable[list[str]]:
    shown = [cells_of(kind.plural, one, call.guest.clock.now()) for one in documents]
    titles = [title for title in shown[0] if call.options.get("-o", "") == "wide" or not is_wide(kind.plural, title)]
    rows = [[str(cells[title]) for title in titles] for cells in shown]
    if "-A" in call.options and kind.is_namespaced:
        titles.insert(0, "Namespace")
        rows = [[one["metadata"]["namespace"], *row] for one, row in zip(documents, rows, strict=True)]
    return rows if "--no-headers" in call.options else [[title.upper() for title in titles], *rows]


def table(rows: Iterable[Sequence[str]], least_width: int = 0) -> str:
    """Columns as wide as their widest cell, three spaces between them."""
    rows = list(rows)
    widths = [max(least_width, *(len(cell) + 3 for cell in column)) for column in zip(*rows, strict=True)]
    lines = ("".join(cell.ljust(width) for cell, width in zip(row, widths, strict=True)) for row in rows)
    return "\n".join(line.rstrip() for line in lines)


# --- changes ----------------------------------------------------------------------------------------------------------


async def _create(call: Call) -> None:
    """Create objects with the status in the file. An object of a custom kind also registers that kind.

    Only a pod or a Deployment with a busybox command is also run.
    """
    path = call.process.path(call.options.get("-f", ""))
    if call.options.get("-f") == "-":
        text = await call.process.read()
    elif call.guest.files.is_file(path):
        text = call.guest.files.read(path, call.process.user)
    else:
        raise KubectlError(f'error: the path "{path}" does not exist')
    for document in yaml.safe_load_all(text):
        group = document.get("apiVersion", "").rpartition("/")[0]
        kind, metadata = _kind(f"{document['kind']}.{group}", KINDS.values()), document["metadata"]
        if kind.is_namespaced:
            metadata.setdefault("namespace", call.place(kind))
        if "--save-config" in call.options:
            saved = {"kubectl.kubernetes.io/last-applied-configuration": json.dumps(document)}
            metadata["annotations"] = metadata.get("annotations", {}) | saved
        if kind.plural == "pods":
            document.setdefault("status", {"phase": "Pending"})
        if kind.plural == "deployments" and kube_busybox.command_of(value_at(document, "spec.template")):
            kube_apps.create(call.cluster, kind, metadata["namespace"], "", json.dumps(document).encode())
        else:
            call.cluster.store.create(kind.key, document)
        if kind.plural == "pods" and kube_busybox.command_of(document):
            kube_busybox.run_until_success(call.cluster, metadata["name"], metadata["namespace"])
        call.process.print(f"{kind.shown}/{metadata['name']} created")


async def _delete(call: Call) -> None:
    """Return when the objects are gone, or at once with --wait=false."""
    kind, names = _target(call, call.words)
    if not names:
        raise KubectlError("error: resource(s) were provided, but no name was specified")
    store, place, left_s = call.cluster.store, call.place(kind), call.timeout_s
    for name in names:
        if "--ignore-not-found" in call.options and not store.find(kind.key, name, place):
            continue
        uid = _find_uid(call, kind, name)
        kube_api.delete(call.cluster, kind, name, place)
        call.process.print(f'{kind.shown} "{name}" deleted')
        while call.options.get("--wait") != "false" and _find_uid(call, kind, name) == uid:
            if left_s <= 0:
                raise KubectlError(f"error: timed out waiting for the condition on {kind.qualified}/{name}")
            await call.guest.clock.sleep(_LOOK_S)
            left_s -= _LOOK_S


def _find_uid(call: Call, kind: Kind, name: str) -> str | None:
    """Return None if the object is gone. The successor of a StatefulSet's pod has its name, but another UID."""
    found = call.cluster.store.find(kind.key, name, call.place(kind))
    return str(found["metadata"].get("uid")) if found else None


async def _annotate(call: Call) -> None:
    """`annotate KIND NAME KEY=VALUE KEY-`."""
    kind, words = _target(call, call.words)
    changes = _parse_updates(words[1:])
    if not changes:
        raise KubectlError("error: at least one annotation update is required")
    name = words[0]
    held = call.cluster.store.get(kind.key, name, call.place(kind))["metadata"].get("annotations") or {}
    for key, value in changes.items():
        if value is not None and held.get(key, value) != value and "--overwrite" not in call.options:
            found = f"'{key}' already has a value ({held[key]})"
            raise KubectlError(f"error: --overwrite is false but found the following declared annotation(s): {found}")
    kube_api.patch(call.cluster, kind, name, {"metadata": {"annotations": changes}}, call.place(kind))
    call.process.print(f"{kind.shown}/{name} annotated")


def _parse_updates(words: Sequence[str]) -> dict[str, str | None]:
    """Parse KEY=VALUE, and KEY- for a removal."""
    return {word.rstrip("-").partition("=")[0]: word.partition("=")[2] if "=" in word else None for word in words}


async def _patch(call: Call) -> None:
    """`patch KIND NAME -p PATCH`, as a merge patch. A strategic patch is the same unless it has a list."""
    kind, names = _target(call, call.words)
    change = _parse_patch(call.options)
    if not names:
        raise KubectlError("error: resource(s) were provided, but no name was specified")
    for name in names:
        before = _contents(call.cluster.store.get(kind.key, name, call.place(kind)))
        merge_patch = change if call.options.get("--type") == "merge" else _merge_lists(json.loads(before), change)
        after = _contents(kube_api.patch(call.cluster, kind, name, merge_patch, call.place(kind)))
        call.process.print(f"{kind.shown}/{name} patched{' (no change)' if before == after else ''}")


def _parse_patch(options: Mapping[str, str]) -> Document:
    text = options.get("-p") or options.get("--patch")
    if not text:
        raise KubectlError("error: must specify --patch or --patch-file containing the contents of the patch")
    try:
        change = yaml.safe_load(text)
    except yaml.YAMLError as error:
        raise KubectlError(f"error: unable to parse {json.dumps(text)}") from error
    style = options.get("--type", "strategic")
    if not (isinstance(change, dict) and (style == "merge" or (style == "strategic" and not _has_list(change)))):
        raise KubectlError("error: the emulator's kubectl only applies merge patches, and strategic ones without lists")
    return change


def _has_list(value: object) -> bool:
    """Check for a list that _merge_lists does not know."""
    if isinstance(value, dict):
        return any(_has_list(item) for key, item in value.items() if key != "topologySpreadConstraints")
    return isinstance(value, list)


def _merge_lists(held: Document, change: Document) -> Document:
    """Turn a strategic patch into a merge patch. Spread constraints are merged by their topologyKey."""
    merged = dict(change)
    for key, value in change.items():
        if isinstance(value, dict):
            merged[key] = _merge_lists(held.get(key) or {}, value)
        elif isinstance(value, list):
            by_key: dict[str, Document] = {}
            for constraint in (*held.get(key, ()), *value):
                by_key.setdefault(constraint["topologyKey"], {}).update(constraint)
            merged[key] = list(by_key.values())
    return merged


def _contents(document: Document) -> str:
    return json.dumps({**document, "metadata": {**document["metadata"], "resourceVersion": ""}}, sort_keys=True)


async def _scale(call: Call) -> None:
    """`scale deployment NAME --replicas=N`, optionally with --current-replicas."""
    kind, names = _target(call, call.words)
    replicas = call.options.get("--replicas", "")
    if kind.plural != "deployments" or not names or not replicas.isdecimal():
        raise KubectlError("error: the emulator's kubectl only scales a named Deployment, with --replicas=COUNT")
    for name in names:
        current = str(call.cluster.store.get(kind.key, name, call.place(kind))["spec"]["replicas"])
        if (expected := call.options.get("--current-replicas", current)) != current:
            raise KubectlError(f"error: Expected replicas to be {expected}, was {current}")
        kube_api.patch(call.cluster, kind, name, {"spec": {"replicas": int(replicas)}}, call.place(kind))
        call.process.print(f"{kind.shown}/{name} scaled")


async def _label(call: Call) -> None:
    """`label KIND NAME KEY=VALUE KEY-`, for a node or a pod."""
    kind, words = _target(call, call.words)
    labels = _parse_updates(words[1:])
    if kind.plural not in ("nodes", "pods") or not labels:
        raise KubectlError("error: at least one label update is required, of a node or a pod")
    name = words[0]
    held = call.cluster.store.get(kind.key, name, call.place(kind))["metadata"].get("labels") or {}
    for key, value in labels.items():
        if value is not None and held.get(key, value) != value and "--overwrite" not in call.options:
            raise KubectlError(f"error: '{key}' already has a value ({held[key]}), and --overwrite is false")
    kube_api.patch(call.cluster, kind, name, {"metadata": {"labels": labels}}, call.place(kind))
    is_changed = any(held.get(key) != value for key, value in labels.items())
    call.process.print(f"{kind.shown}/{name} {'' if is_changed else 'not '}labeled")


async def _set(call: Call) -> None:
    """`set env KIND/NAME VARIABLE-`, which removes a variable from the containers of a workload."""
    if len(call.words) != 3 or call.words[0] != "env" or not call.words[2].endswith("-"):
        raise KubectlError("error: only `set env KIND/NAME VARIABLE-` is known here")
    kind, (name, removal) = _target(call, call.words[1:])

    def edit(workload: Document) -> None:
        for container in workload["spec"]["template"]["spec"]["containers"]:
            container["env"] = [entry for entry in container.get("env", ()) if f"{entry['name']}-" != removal]

    call.cluster.store.change(kind.key, name, edit, call.place(kind))
    call.process.print(f"{kind.shown}/{name} env updated")


async def _taint(call: Call) -> None:
    """`taint node NAME KEY=VALUE:EFFECT KEY:EFFECT- KEY-`."""
    kind, (name, *texts) = _target(call, call.words)
    if kind.plural != "nodes" or not texts:
        raise KubectlError("error: at least one taint update is required, of a node")
    held = call.cluster.store.get("nodes", name)["spec"].get("taints", [])
    given = [parse_taint(text) for text in texts if not text.endswith("-")]
    kept = [one for one in held if all((one["key"], one["effect"]) != (new["key"], new["effect"]) for new in given)]
    if kept != held and "--overwrite" not in call.options:
        keys = ",".join(one["key"] for one in held if one not in kept)
        raise KubectlError(
            f"error: node {name} already has {keys} taint(s) with same effect(s) and --overwrite is false"
        )
    removals = [text.removesuffix("-") for text in texts if text.endswith("-")]
    for text in removals:
        pair, _, effect = text.partition(":")
        removed = [one for one in kept if one["key"] == pair.partition("=")[0] and effect in ("", one["effect"])]
        if not removed:
            raise KubectlError(f'error: taint "{text}" not found')
        kept = [one for one in kept if one not in removed]
    kube_api.patch(call.cluster, kind, name, {"spec": {"taints": [*given, *kept] or None}})
    if "--overwrite" in call.options or (given and removals):
        call.process.print(f"node/{name} modified")
    else:
        call.process.print(f"node/{name} {'tainted' if given else 'untainted'}")


async def _cordon(call: Call) -> None:
    for name in call.words:
        _schedule(call, name, is_allowed=False)


async def _uncordon(call: Call) -> None:
    for name in call.words:
        _schedule(call, name, is_allowed=True)


def _schedule(call: Call, name: str, *, is_allowed: bool) -> None:
    was_allowed = not call.cluster.store.get("nodes", name)["spec"].get("unschedulable")
    kube_api.patch(call.cluster, KINDS["nodes"], name, {"spec": {"unschedulable": None if is_allowed else True}})
    word = "uncordoned" if is_allowed else "cordoned"
    call.process.print(f"node/{name} {'already ' if was_allowed == is_allowed else ''}{word}")


# --- drain ------------------------------------------------------------------------------------------------------------


async def _drain(call: Call) -> None:
    """Cordon nodes and evict their pods. Raises KubectlError where some may not be evicted, or time is up."""
    for name in call.words:
        _schedule(call, name, is_allowed=False)
        pods = call.cluster.store.list("pods", selector=f"spec.nodeName={name}")
        pods = [pod for pod in pods if _is_selected(call, pod) and not kube_pods.is_static(pod)]
        pods = [pod for pod in pods if not _is_given_up(call, pod)]
        of_daemons = [pod for pod in pods if owner_kind(pod) == "DaemonSet" and not is_finished(pod)]
        others = [pod for pod in pods if pod not in of_daemons]
        problems = _problems(call, of_daemons, others)
        if of_daemons and not problems:
            call.process.print_error(f"Warning: ignoring DaemonSet-managed Pods: {_names(of_daemons)}")
        problems = problems or await _evict(call, others)
        if problems:
            told = problems[0] if len(problems) == 1 else f"[{', '.join(problems)}]"
            error = f'error: unable to drain node "{name}" due to error: {told}, continuing command...'
            raise KubectlError("\n".join([error, "There are pending nodes to be drained:", f" {name}", *problems]))
        call.process.print(f"node/{name} drained")


def _is_selected(call: Call, pod: Document) -> bool:
    """Apply --pod-selector. Raises KubectlError unless it has the form KEY=VALUE or KEY!=VALUE."""
    if "--pod-selector" not in call.options:
        return True
    found = re.fullmatch(r"([\w./-]+)(!?=)([\w.-]*)", call.options["--pod-selector"])
    if not found:
        raise KubectlError("error: the emulator's kubectl only selects pods by KEY=VALUE or KEY!=VALUE")
    key, operator, value = found.groups()
    return bool(((pod["metadata"].get("labels") or {}).get(key) == value) == (operator == "="))


def _is_given_up(call: Call, pod: Document) -> bool:
    """Apply --skip-wait-for-delete-timeout, which counts from the end of the pod's grace period."""
    patience_s = int(call.options.get("--skip-wait-for-delete-timeout", "0"))
    due = value_at(_held(call, pod), "metadata.deletionTimestamp")
    return bool(patience_s and due and due < timestamp(call.cluster.timer.now() - patience_s))


def _problems(call: Call, of_daemons: list[Document], others: list[Document]) -> list[str]:
    others = [pod for pod in others if not is_finished(pod)]
    bare = [pod for pod in others if not owner_kind(pod)]
    scratch = [pod for pod in others if any("emptyDir" in volume for volume in pod["spec"].get("volumes", []))]
    checks = (
        ("ignore-daemonsets", "DaemonSet-managed Pods (use --ignore-daemonsets to ignore)", of_daemons),
        ("delete-emptydir-data", "Pods with local storage (use --delete-emptydir-data to override)", scratch),
        ("force", "Pods that declare no controller (use --force to override)", bare),
    )
    return [
        f"cannot delete {what}: {_names(pods)}"
        for flag, what, pods in checks
        if pods and f"--{flag}" not in call.options
    ]


async def _evict(call: Call, pods: Sequence[Document]) -> list[str]:
    """Evict pods and wait until they are gone. Return one error for each pod that is not."""
    waited_s = 0
    refused = list(pods)
    errors: list[str] = []
    left = list(pods)
    while True:
        for pod in list(refused) if waited_s % _RETRY_S == 0 else ():
            try:
                if _try_eviction(call, pod):
                    refused.remove(pod)
            except KubeError as error:
                errors.append(f"error when {_evicting(pod)}: {error.message}")
                refused.remove(pod)
                left.remove(pod)
        for pod in [pod for pod in left if not _held(call, pod)]:
            call.process.print(f"pod/{pod['metadata']['name']} evicted")
            left.remove(pod)
        left = [pod for pod in left if not _is_given_up(call, pod)]
        if not left or waited_s >= call.timeout_s:
            break
        await call.guest.clock.sleep(_LOOK_S)
        waited_s += _LOOK_S
    for pod in left:
        waiting = 'waiting for pod "{name}" in namespace "{namespace}" to terminate'.format_map(pod["metadata"])
        timed_out = f"{_evicting(pod)}: global timeout reached: {call.options.get('--timeout')}"
        errors.append(f"error when {timed_out if pod in refused else f'{waiting}: context deadline exceeded'}")
    return errors


def _try_eviction(call: Call, pod: Document) -> bool:
    """Evict a pod. Return False if a disruption budget forbids that for now, and raise KubeError for other errors."""
    call.process.print(f"evicting pod {_names([pod])}")
    try:
        if held := _held(call, pod):
            kube_pods.evict(call.cluster, held)
    except KubeError as error:
        if error.code != HTTPStatus.TOO_MANY_REQUESTS:
            raise
        call.process.print_error(f"error when {_evicting(pod)} (will retry after {_RETRY_S}s): {error.message}")
        return False
    return True


def _evicting(pod: Document) -> str:
    return 'evicting pods/"{name}" -n "{namespace}"'.format_map(pod["metadata"])


def _held(call: Call, pod: Document) -> Document | None:
    """Return the pod's current state, or None if it is gone. A replacement with the same name does not count."""
    found = call.cluster.store.find("pods", pod["metadata"]["name"], pod["metadata"]["namespace"])
    return found if found and found["metadata"]["uid"] == pod["metadata"]["uid"] else None


def _names(pods: Sequence[Document]) -> str:
    return ", ".join(f"{pod['metadata']['namespace']}/{pod['metadata']['name']}" for pod in pods)


_VERBS: dict[str, Callable[[Call], Awaitable[None]]] = {
    "annotate": _annotate,
    "cordon": _cordon,
    "create": _create,
    "delete": _delete,
    "drain": _drain,
    "get": _get,
    "label": _label,
    "patch": _patch,
    "scale": _scale,
    "set": _set,
    "taint": _taint,
    "uncordon": _uncordon,
}
