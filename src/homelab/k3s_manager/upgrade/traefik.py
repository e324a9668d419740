"""What people have set up for Traefik 2 that Traefik 3 and its chart no longer take: their sites would be down.

Sources: Traefik's guide "Configuration Details for Migrating from Traefik v2 to v3"; the templates of its Helm chart,
versions 27 and 34; k3s issues 11744 and 12586. Rules in files of Traefik's own, and plain Ingresses, are not read.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

import yaml

from homelab.errors import Problem
from homelab.k3s_manager.cluster.parsers import Document
from homelab.k3s_manager.cluster.server import K3sServer, parse_version
from homelab.k3s_manager.upgrade import charts
from homelab.k3s_manager.upgrade.charts import TRAEFIK
from homelab.runtime.invocation import command

CONFIGS = "helmchartconfigs.helm.cattle.io"
TRAEFIK_3_SINCE = "v1.32.2+k3s1"
"""Source: k3s' release notes."""
OLD_GROUP = "traefik.containo.us"
ROUTES = ("ingressroutes.traefik.io", "ingressroutetcps.traefik.io")
BOTH_GROUPS_SINCE = "v1.31"
"""At the latest: Traefik 2.10 knows both, and k3s got it in the course of its lines 1.26 to 1.28."""
EDIT_VALUES = (
    "kubectl -n kube-system edit helmchartconfig traefik (or its file in /var/lib/rancher/k3s/server/manifests, where "
    "there is one)"
)
V2_RULES = "core: {defaultRuleSyntax: v2}"
"""Values of the chart with which Traefik 3 reads rules as Traefik 2 does. The chart of Traefik 2 ignores them."""


class Traefik2Objects(NamedTuple):
    """`objects` are in the old API group, and of these `kinds`. `old_rules` are routes that only Traefik 2 reads.

    `values` are those of the HelmChartConfig; None if there is none.
    """

    kinds: tuple[str, ...] = ()
    objects: tuple[str, ...] = ()
    old_rules: tuple[str, ...] = ()
    values: Mapping[str, Any] | None = None


def becomes_traefik_3(running: str, goal: str) -> bool:
    return parse_version(running) < parse_version(TRAEFIK_3_SINCE) <= parse_version(goal)


# --- reading ----------------------------------------------------------------------------------------------------------


def read_traefik(server: K3sServer) -> Traefik2Objects:
    """Nothing if k3s does not install Traefik."""
    if not charts.is_wanted(server, TRAEFIK):
        return Traefik2Objects()
    listed = server.kubectl("get", "customresourcedefinitions", "-o", "name").stdout.split()
    defined = [name.partition("/")[2] for name in listed]
    old_kinds = [kind for kind in defined if kind.endswith(f".{OLD_GROUP}")]
    kinds = [*old_kinds, *(kind for kind in ROUTES if kind in defined)]
    own = [one for one in server.objects(",".join(kinds), "-A") if not _is_of_chart(one)] if kinds else []
    old = [one for one in own if str(one.get("apiVersion")).startswith(f"{OLD_GROUP}/")]
    configs = [one for one in server.objects(CONFIGS, "-n", "kube-system") if one["metadata"]["name"] == TRAEFIK]
    return Traefik2Objects(
        kinds=tuple(kind for kind in old_kinds if any(kind.startswith(f"{one['kind']}s.".lower()) for one in old)),
        objects=tuple(map(_title, old)),
        old_rules=tuple(dict.fromkeys(f"{_title(one)}: {found}" for one in own for found in _old_matchers_in(one))),
        values=_values_of(configs[0]) if configs else None,
    )


def _title(document: Document) -> str:
    return f"{document['kind']} {document['metadata'].get('namespace', '')}/{document['metadata']['name']}"


def _is_of_chart(document: Document) -> bool:
    """Did Traefik's own chart make it? Then its next version changes it."""
    return str((document["metadata"].get("labels") or {}).get("helm.sh/chart", "")).startswith(f"{TRAEFIK}-")


def _values_of(config: Document) -> Mapping[str, Any]:
    """None of them if they are not YAML: then no chart is installed with them."""
    try:
        values = yaml.safe_load(_at(config, "spec", "valuesContent") or "")
    except yaml.YAMLError:
        return {}
    return values if isinstance(values, dict) else {}


def _at(values: Any, *keys: str) -> Any:
    for key in keys:
        values = values.get(key) if isinstance(values, Mapping) else None
    return values


# --- rules ------------------------------------------------------------------------------------------------------------


TEXT = re.compile(r'`[^`]*`|"(?:[^"\\]|\\.)*"')
MATCHER = re.compile(rf"(?P<name>\w+)\s*\((?P<values>(?:\s*(?:{TEXT.pattern})\s*,?)*)\s*\)")
GONE = frozenset({"headers", "headersregexp", "hostheader"})
WITH_TWO_VALUES = frozenset({"header", "headerregexp", "query", "queryregexp"})
WITH_PLACEHOLDERS = frozenset({"path", "pathprefix", "hostregexp", "hostsniregexp"})
PLACEHOLDER = re.compile(r"\{(?![\d,]+\})")
"""Begins {name} or {name:pattern}, but not the {2,3} of a regular expression."""


def _old_matchers_in(document: Document) -> Iterator[str]:
    for route in _at(document, "spec", "routes") or ():
        yield from old_matchers(str(_at(route, "match") or ""))


def old_matchers(rule: str) -> Iterator[str]:
    """The parts of a rule that Traefik 3 refuses, or with which it matches other requests than Traefik 2."""
    for matcher in MATCHER.finditer(rule):
        name = matcher["name"].lower()
        values = TEXT.findall(matcher["values"])
        if (
            name in GONE
            or (len(values) > 1 and name not in WITH_TWO_VALUES)
            or (name in WITH_PLACEHOLDERS and any(map(PLACEHOLDER.search, values)))
            or (name == "query" and any("=" in key for key in values[:1]))
        ):
            yield matcher[0]


# --- what has to be changed -------------------------------------------------------------------------------------------


def refusals_of_traefik_3(found: Traefik2Objects, running: str, goal: str) -> tuple[Problem, ...]:
    """What has to be changed before an upgrade from the release `running` to `goal`, which brings Traefik 3."""
    traefik_3 = f"Traefik 3, which k3s {goal} brings,"
    return (
        *_of_old_group(found, traefik_3, running),
        *_of_old_rules(found, traefik_3),
        *_of_values(found.values or {}, traefik_3),
    )


def _of_old_group(found: Traefik2Objects, traefik_3: str, running: str) -> Iterator[Problem]:
    if not found.objects:
        return
    kinds = ",".join(found.kinds)
    before = ""
    if parse_version(running) < parse_version(BOTH_GROUPS_SINCE):
        before = f"first {command(f'upgrade --to {BOTH_GROUPS_SINCE}')}, whose Traefik reads both groups; "
    copy = (
        f"kubectl get {kinds} -A -o yaml | sed -E '/^    (resourceVersion|uid):/d; s/{OLD_GROUP}/traefik.io/' "
        "| kubectl apply -f -"
    )
    yield Problem(
        f"{traefik_3} ignores objects of the API group {OLD_GROUP}",
        ", ".join(found.objects),
        f"{before}copy them to the group traefik.io, in your own manifests too: {copy}; once your "
        f"sites work with those, delete the old ones: kubectl delete {kinds} -A --all; then run again",
    )


def _of_old_rules(found: Traefik2Objects, traefik_3: str) -> Iterator[Problem]:
    if not found.old_rules or _at(found.values, "core", "defaultRuleSyntax") == "v2":
        return
    config = (
        '{"apiVersion": "helm.cattle.io/v1", "kind": "HelmChartConfig", "metadata": {"name": "traefik"}, '
        f'"spec": {{"valuesContent": "{V2_RULES}"}}}}'
    )
    how = f": echo '{config}' | kubectl -n kube-system create -f -"
    if found.values is not None:
        how = f", by the line `{V2_RULES}` in valuesContent: {EDIT_VALUES}"
    yield Problem(
        f"{traefik_3} does not read these rules as Traefik 2 does",
        "; ".join(found.old_rules),
        f"have it keep the old syntax{how}; then run again",
    )


def _of_values(values: Mapping[str, Any], traefik_3: str) -> Iterator[Problem]:
    """With each of these the new chart is not installed. Arguments are proposed since both charts take them."""
    cures = {}
    tag = str(_at(values, "image", "tag") or "")
    if tag.removeprefix("v").startswith("2."):
        cures[f"image.tag to {tag}"] = "take image.tag out"
    ports = _at(values, "ports")
    for port in ports if isinstance(ports, Mapping) else ():
        if _at(ports, port, "redirectTo"):
            option = f"--entryPoints.{port}.http.redirections.entryPoint"
            cures[f"ports.{port}.redirectTo"] = (
                f"replace ports.{port}.redirectTo by additionalArguments, for HTTPS: {option}.to=:443 and "
                f"{option}.scheme=https"
            )
        if _at(ports, port, "expose") is True:  # charts before version 27 refuse the new form
            cures[f"ports.{port}.expose to true"] = (
                f"take ports.{port}.expose out, and after the upgrade set it to {{default: true}}"
            )
    if values.get("certResolvers"):
        cures["certResolvers"] = (
            "replace certResolvers by additionalArguments, one for each value, such as "
            "--certificatesResolvers.NAME.acme.email=ADDRESS"
        )
    if cures:
        yield Problem(
            f"the chart of {traefik_3} cannot be installed with your values",
            f"the HelmChartConfig traefik sets {', '.join(cures)}",
            f"{EDIT_VALUES}; there, {'; '.join(cures.values())}; then run again",
        )
