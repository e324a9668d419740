"""Finds Traefik 2 configuration that Traefik 3 or its chart no longer accepts, which would take sites down.

Sources: Traefik's guide "Configuration Details for Migrating from Traefik v2 to v3"; the templates of its Helm chart,
versions 27 and 34; k3s issues 11744 and 12586. Rules in Traefik's own config files and plain Ingresses are not read.
"""

import re
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

from homelab.errors import Problem, join_hints, run_hint
from homelab.k3s_manager.cluster.parsers import KubeObject
from homelab.k3s_manager.cluster.server import K3sServer, parse_version
from homelab.k3s_manager.upgrade.charts import TRAEFIK
from homelab.k3s_manager.upgrade.traefik_values import edit_values_cure, get_nested, list_ports
from homelab.runtime.invocation import command

TRAEFIK_3_SINCE = "v1.32.2+k3s1"
"""Source: k3s' release notes."""
OLD_GROUP = "traefik.containo.us"
ROUTES = ("ingressroutes.traefik.io", "ingressroutetcps.traefik.io")
BOTH_GROUPS_SINCE = "v1.31"
"""An upper bound: Traefik 2.10 supports both API groups, and k3s adopted it during versions 1.26 to 1.28."""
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


def read_objects(server: K3sServer) -> Traefik2Objects:
    """Read the user's Traefik objects. The result has no chart values."""
    crd_names = server.kubectl("get", "customresourcedefinitions", "-o", "name").stdout.split()
    defined = [name.partition("/")[2] for name in crd_names]  # such as middlewares.traefik.containo.us
    old_kinds = [kind for kind in defined if kind.endswith(f".{OLD_GROUP}")]
    kinds = [*old_kinds, *(kind for kind in ROUTES if kind in defined)]

    user_objects = (
        [item for item in server.objects(",".join(kinds), "-A") if not _is_managed_by_chart(item)] if kinds else []
    )
    old_objects = [item for item in user_objects if str(item.get("apiVersion")).startswith(f"{OLD_GROUP}/")]

    return Traefik2Objects(
        kinds=tuple(
            kind for kind in old_kinds if any(kind.startswith(f"{item['kind']}s.".lower()) for item in old_objects)
        ),
        objects=tuple(map(_title, old_objects)),
        old_rules=tuple(
            dict.fromkeys(f"{_title(item)}: {matcher}" for item in user_objects for matcher in _old_matchers_in(item))
        ),
    )


def _title(document: KubeObject) -> str:
    return f"{document['kind']} {document['metadata'].get('namespace', '')}/{document['metadata']['name']}"


def _is_managed_by_chart(document: KubeObject) -> bool:
    """Check whether Traefik's own chart created the object, in which case the next chart version updates it."""
    return str((document["metadata"].get("labels") or {}).get("helm.sh/chart", "")).startswith(f"{TRAEFIK}-")


# --- rules ------------------------------------------------------------------------------------------------------------


TEXT = re.compile(r'`[^`]*`|"(?:[^"\\]|\\.)*"')
MATCHER = re.compile(rf"(?P<name>\w+)\s*\((?P<values>(?:\s*(?:{TEXT.pattern})\s*,?)*)\s*\)")
REMOVED_MATCHERS = frozenset({"headers", "headersregexp", "hostheader"})
WITH_TWO_VALUES = frozenset({"header", "headerregexp", "query", "queryregexp"})
WITH_PLACEHOLDERS = frozenset({"path", "pathprefix", "hostregexp", "hostsniregexp"})
PLACEHOLDER = re.compile(r"\{(?![\d,]+\})")
"""Matches the start of {name} or {name:pattern}, but not the {2,3} of a regular expression."""


def _old_matchers_in(document: KubeObject) -> Iterator[str]:
    for route in get_nested(document, "spec", "routes") or ():
        yield from find_v2_matchers(str(get_nested(route, "match") or ""))


def find_v2_matchers(rule: str) -> Iterator[str]:
    """Yield the parts of a rule that Traefik 3 rejects or interprets differently from Traefik 2."""
    for matcher in MATCHER.finditer(rule):
        name = matcher["name"].lower()
        values = TEXT.findall(matcher["values"])
        has_too_many_values = len(values) > 1 and name not in WITH_TWO_VALUES
        has_placeholder = name in WITH_PLACEHOLDERS and any(map(PLACEHOLDER.search, values))
        has_value_in_key = name == "query" and any("=" in key for key in values[:1])  # as in Query(`key=value`)
        if name in REMOVED_MATCHERS or has_too_many_values or has_placeholder or has_value_in_key:
            yield matcher[0]


# --- what has to be changed -------------------------------------------------------------------------------------------


def check_traefik_3(setup: Traefik2Objects, running: str, goal: str) -> tuple[Problem, ...]:
    """Return what must be changed before upgrading from `running` to `goal`, which includes Traefik 3."""
    traefik_3 = f"Traefik 3 in k3s {goal}"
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
        first_step = run_hint(
            "First upgrade to a release whose Traefik reads both API groups:",
            command(f"upgrade --to {BOTH_GROUPS_SINCE}"),
        )

    copy = (
        f"kubectl get {kinds} -A -o yaml | sed -E '/^    (resourceVersion|uid):/d; s/{OLD_GROUP}/traefik.io/' "
        "| kubectl apply -f -"
    )

    yield Problem(
        f"{traefik_3} ignores objects in the API group {OLD_GROUP}",
        ", ".join(setup.objects),
        join_hints(
            first_step,
            run_hint("Change the group to traefik.io in your manifests, and copy the existing objects:", copy),
            run_hint(
                "Once your sites work with the copies, delete the old objects and run the upgrade again:",
                f"kubectl delete {kinds} -A --all",
            ),
        ),
    )


def _rule_problems(setup: Traefik2Objects, traefik_3: str) -> Iterator[Problem]:
    if not setup.old_rules or get_nested(setup.values, "core", "defaultRuleSyntax") == "v2":
        return
    config = (
        '{"apiVersion": "helm.cattle.io/v1", "kind": "HelmChartConfig", "metadata": {"name": "traefik"}, '
        f'"spec": {{"valuesContent": "{V2_RULES}"}}}}'
    )
    cure = run_hint(
        "Configure Traefik to keep the old syntax, then run the upgrade again:",
        f"echo '{config}' | kubectl -n kube-system create -f -",
    )
    if setup.values is not None:
        cure = edit_values_cure(f"To keep the old syntax, add `{V2_RULES}` to valuesContent.")
    yield Problem(f"{traefik_3} does not support the Traefik 2 syntax of these rules", "; ".join(setup.old_rules), cure)


def _chart_value_problems(values: Mapping[str, Any], traefik_3: str) -> Iterator[Problem]:
    """Yield a problem if some values keep the new chart from installing.

    The cures suggest additionalArguments, because both the old and the new chart accept those.
    """
    cures = {}

    tag = str(get_nested(values, "image", "tag") or "")
    if tag.removeprefix("v").startswith("2."):
        cures[f"image.tag to {tag}"] = "Remove image.tag."

    for port in list_ports(values):
        if get_nested(values, "ports", port, "redirectTo"):
            option = f"--entryPoints.{port}.http.redirections.entryPoint"
            cures[f"ports.{port}.redirectTo"] = (
                f"Replace ports.{port}.redirectTo with additionalArguments. For HTTPS, use {option}.to=:443 and "
                f"{option}.scheme=https."
            )
        if get_nested(values, "ports", port, "expose") is True:  # charts before version 27 refuse the new form
            cures[f"ports.{port}.expose to true"] = (
                f"Remove ports.{port}.expose, and set it to {{default: true}} after the upgrade."
            )

    if values.get("certResolvers"):
        cures["certResolvers"] = (
            "Replace certResolvers with one entry in additionalArguments for each value, such as "
            "--certificatesResolvers.NAME.acme.email=ADDRESS."
        )

    if cures:
        yield Problem(
            f"the Helm chart for {traefik_3} cannot be installed with your values",
            f"the HelmChartConfig traefik sets {', '.join(cures)}",
            edit_values_cure(*cures.values()),
        )
