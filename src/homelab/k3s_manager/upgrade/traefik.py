"""Finds Traefik 2 configuration that Traefik 3 or its chart no longer accepts, which would take sites down.

Sources: Traefik's guide "Configuration Details for Migrating from Traefik v2 to v3"; the templates of its Helm chart,
versions 27 and 34; k3s issues 11744 and 12586. Rules in Traefik's own config files and plain Ingresses are not read.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

import yaml

from homelab.errors import Problem
from homelab.k3s_manager.cluster.parsers import KubeObject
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
"""An upper bound: Traefik 2.10 supports both API groups, and k3s adopted it during versions 1.26 to 1.28."""
EDIT_VALUES = (
    "kubectl -n kube-system edit helmchartconfig traefik (or its file in /var/lib/rancher/k3s/server/manifests, where "
    "there is one)"
)
V2_RULES = "core: {defaultRuleSyntax: v2}"
"""Chart values that make Traefik 3 read rules as Traefik 2 does. The Traefik 2 chart ignores them."""


class Traefik2Objects(NamedTuple):
    """The user's Traefik configuration that matters for an upgrade to Traefik 3."""

    kinds: tuple[str, ...] = ()
    """The kinds of `objects`."""
    objects: tuple[str, ...] = ()
    """The objects in the old API group."""
    old_rules: tuple[str, ...] = ()
    """The routes that only Traefik 2 understands."""
    values: Mapping[str, Any] | None = None
    """The values in the HelmChartConfig, or None if there is none."""


def upgrades_to_traefik_3(running: str, goal: str) -> bool:
    return parse_version(running) < parse_version(TRAEFIK_3_SINCE) <= parse_version(goal)


# --- reading ----------------------------------------------------------------------------------------------------------


def read_traefik(server: K3sServer) -> Traefik2Objects:
    """Read the user's Traefik configuration. The result is empty if k3s does not install Traefik."""
    if not charts.is_chart_enabled(server, TRAEFIK):
        return Traefik2Objects()
    crd_names = server.kubectl("get", "customresourcedefinitions", "-o", "name").stdout.split()
    defined = [name.partition("/")[2] for name in crd_names]
    old_kinds = [kind for kind in defined if kind.endswith(f".{OLD_GROUP}")]
    kinds = [*old_kinds, *(kind for kind in ROUTES if kind in defined)]
    user_objects = (
        [item for item in server.objects(",".join(kinds), "-A") if not _is_managed_by_chart(item)] if kinds else []
    )
    old_objects = [item for item in user_objects if str(item.get("apiVersion")).startswith(f"{OLD_GROUP}/")]
    configs = [item for item in server.objects(CONFIGS, "-n", "kube-system") if item["metadata"]["name"] == TRAEFIK]
    return Traefik2Objects(
        kinds=tuple(
            kind for kind in old_kinds if any(kind.startswith(f"{item['kind']}s.".lower()) for item in old_objects)
        ),
        objects=tuple(map(_title, old_objects)),
        old_rules=tuple(
            dict.fromkeys(f"{_title(item)}: {matcher}" for item in user_objects for matcher in _old_matchers_in(item))
        ),
        values=_values_of(configs[0]) if configs else None,
    )


def _title(document: KubeObject) -> str:
    return f"{document['kind']} {document['metadata'].get('namespace', '')}/{document['metadata']['name']}"


def _is_managed_by_chart(document: KubeObject) -> bool:
    """Check whether Traefik's own chart created the object, in which case the next chart version updates it."""
    return str((document["metadata"].get("labels") or {}).get("helm.sh/chart", "")).startswith(f"{TRAEFIK}-")


def _values_of(config: KubeObject) -> Mapping[str, Any]:
    """Return the values in a HelmChartConfig. Invalid YAML counts as empty, since no chart is installed with it."""
    try:
        values = yaml.safe_load(_get_nested(config, "spec", "valuesContent") or "")
    except yaml.YAMLError:
        return {}
    return values if isinstance(values, dict) else {}


def _get_nested(values: Any, *keys: str) -> Any:
    for key in keys:
        values = values.get(key) if isinstance(values, Mapping) else None
    return values


# --- rules ------------------------------------------------------------------------------------------------------------


TEXT = re.compile(r'`[^`]*`|"(?:[^"\\]|\\.)*"')
MATCHER = re.compile(rf"(?P<name>\w+)\s*\((?P<values>(?:\s*(?:{TEXT.pattern})\s*,?)*)\s*\)")
REMOVED_MATCHERS = frozenset({"headers", "headersregexp", "hostheader"})
WITH_TWO_VALUES = frozenset({"header", "headerregexp", "query", "queryregexp"})
WITH_PLACEHOLDERS = frozenset({"path", "pathprefix", "hostregexp", "hostsniregexp"})
PLACEHOLDER = re.compile(r"\{(?![\d,]+\})")
"""Matches the start of {name} or {name:pattern}, but not the {2,3} of a regular expression."""


def _old_matchers_in(document: KubeObject) -> Iterator[str]:
    for route in _get_nested(document, "spec", "routes") or ():
        yield from find_v2_matchers(str(_get_nested(route, "match") or ""))


def find_v2_matchers(rule: str) -> Iterator[str]:
    """Yield the parts of a rule that Traefik 3 rejects or interprets differently from Traefik 2."""
    for matcher in MATCHER.finditer(rule):
        name = matcher["name"].lower()
        values = TEXT.findall(matcher["values"])
        if (
            name in REMOVED_MATCHERS
            or (len(values) > 1 and name not in WITH_TWO_VALUES)
            or (name in WITH_PLACEHOLDERS and any(map(PLACEHOLDER.search, values)))
            or (name == "query" and any("=" in key for key in values[:1]))
        ):
            yield matcher[0]


# --- what has to be changed -------------------------------------------------------------------------------------------


def check_traefik_3(setup: Traefik2Objects, running: str, goal: str) -> tuple[Problem, ...]:
    """Return what must be changed before upgrading from `running` to `goal`, which includes Traefik 3."""
    traefik_3 = f"Traefik 3, which k3s {goal} brings,"
    return (
        *_api_group_problems(setup, traefik_3, running),
        *_rule_problems(setup, traefik_3),
        *_chart_value_problems(setup.values or {}, traefik_3),
    )


def _api_group_problems(setup: Traefik2Objects, traefik_3: str, running: str) -> Iterator[Problem]:
    if not setup.objects:
        return
    kinds = ",".join(setup.kinds)
    first_step = ""
    if parse_version(running) < parse_version(BOTH_GROUPS_SINCE):
        first_step = f"first {command(f'upgrade --to {BOTH_GROUPS_SINCE}')}, whose Traefik reads both groups; "
    copy = (
        f"kubectl get {kinds} -A -o yaml | sed -E '/^    (resourceVersion|uid):/d; s/{OLD_GROUP}/traefik.io/' "
        "| kubectl apply -f -"
    )
    yield Problem(
        f"{traefik_3} ignores objects of the API group {OLD_GROUP}",
        ", ".join(setup.objects),
        f"{first_step}copy them to the group traefik.io, in your own manifests too: {copy}; once your "
        f"sites work with those, delete the old ones: kubectl delete {kinds} -A --all; then run again",
    )


def _rule_problems(setup: Traefik2Objects, traefik_3: str) -> Iterator[Problem]:
    if not setup.old_rules or _get_nested(setup.values, "core", "defaultRuleSyntax") == "v2":
        return
    config = (
        '{"apiVersion": "helm.cattle.io/v1", "kind": "HelmChartConfig", "metadata": {"name": "traefik"}, '
        f'"spec": {{"valuesContent": "{V2_RULES}"}}}}'
    )
    how = f": echo '{config}' | kubectl -n kube-system create -f -"
    if setup.values is not None:
        how = f", by the line `{V2_RULES}` in valuesContent: {EDIT_VALUES}"
    yield Problem(
        f"{traefik_3} does not read these rules as Traefik 2 does",
        "; ".join(setup.old_rules),
        f"have it keep the old syntax{how}; then run again",
    )


def _chart_value_problems(values: Mapping[str, Any], traefik_3: str) -> Iterator[Problem]:
    """Report values that keep the new chart from installing. Cures use arguments, which both charts accept."""
    cures = {}
    tag = str(_get_nested(values, "image", "tag") or "")
    if tag.removeprefix("v").startswith("2."):
        cures[f"image.tag to {tag}"] = "take image.tag out"
    ports = _get_nested(values, "ports")
    port_names = list(ports) if isinstance(ports, Mapping) else []
    for port in port_names:
        if _get_nested(ports, port, "redirectTo"):
            option = f"--entryPoints.{port}.http.redirections.entryPoint"
            cures[f"ports.{port}.redirectTo"] = (
                f"replace ports.{port}.redirectTo by additionalArguments, for HTTPS: {option}.to=:443 and "
                f"{option}.scheme=https"
            )
        if _get_nested(ports, port, "expose") is True:  # charts before version 27 refuse the new form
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
