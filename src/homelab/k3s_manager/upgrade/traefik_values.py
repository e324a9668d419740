"""Finds Traefik values that the Helm chart in a newer k3s release would silently ignore.

k3s removes the chart's schema, so an unknown value is not an error. Authentication middlewares, certificate resolvers
and redirects would simply stop working. Sources: the upgrade notes of the Traefik chart; the release notes of k3s.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from homelab.errors import Misunderstood, Problem, join_hints, run_hint
from homelab.k3s_manager.cluster.server import K3sServer, parse_version
from homelab.k3s_manager.cluster.versions import minor_version_of
from homelab.k3s_manager.upgrade.charts import TRAEFIK
from homelab.k3s_manager.workloads.system_replicas import parse_own_replicas
from homelab.runtime import safe_yaml

CONFIGS = "helmchartconfigs.helm.cattle.io"
FIRST_RELEASES: Mapping[int, Sequence[str]] = {
    37: ("v1.33.6", "v1.34.2", "v1.35.0"),
    39: ("v1.33.9", "v1.34.5", "v1.35.2", "v1.36.0"),
    40: ("v1.33.13", "v1.34.9", "v1.35.6", "v1.36.2", "v1.37.0"),
    41: ("v1.37.0",),
}
"""For each chart version, the first k3s release of each minor version that includes it or a later one."""
LAST_CHECKED = ("v1.33.13+k3s2", "v1.34.9+k3s1", "v1.35.8+k3s1", "v1.36.3+k3s1", "v1.37.1+k3s1")
"""The newest release of each minor version that the tables cover."""
EACH_PORT = "*"


class MovedValue(NamedTuple):
    """A value that has a different path from a certain chart version on."""

    chart: int
    old: str
    new: str
    default: object = None
    """Setting the old value to this has no effect."""
    is_restructured: bool = False
    """The keys below the value have changed too, so the old and new values cannot be compared."""


MOVED_VALUES = (
    MovedValue(37, "globalArguments", "additionalArguments"),
    MovedValue(39, "ports.*.middlewares", "ports.*.http.middlewares"),
    MovedValue(39, "ports.*.tls.certResolver", "ports.*.http.tls.certResolver"),
    MovedValue(39, "ports.*.tls.domains", "ports.*.http.tls.domains"),
    MovedValue(39, "ports.*.tls.options", "ports.*.http.tls.options"),
    MovedValue(39, "ports.*.redirections", "ports.*.http.redirections"),
    MovedValue(40, "service.type", "service.spec.type", default="LoadBalancer"),
    MovedValue(40, "service.externalIPs", "service.spec.externalIPs"),
    MovedValue(41, "logs.general", "log", is_restructured=True),
    MovedValue(41, "logs.access", "accessLog", is_restructured=True),
)


class ChartConfig(NamedTuple):
    """The user's HelmChartConfig for Traefik."""

    values: Mapping[str, Any] | None = None
    """None if there is no HelmChartConfig."""
    has_secret_values: bool = False
    """It refers to Secrets with more values, which are not read."""


def read_config(server: K3sServer) -> ChartConfig:
    """Read the user's values for Traefik. Those that homelab has written itself count as no values."""
    configs = [item for item in server.objects(CONFIGS, "-n", "kube-system") if item["metadata"]["name"] == TRAEFIK]
    if not configs:
        return ChartConfig()
    has_only_own_values = parse_own_replicas(configs[0]) is not None
    return ChartConfig({}) if has_only_own_values else parse_config(configs[0].get("spec") or {})


def parse_config(spec: Mapping[str, Any]) -> ChartConfig:
    """Parse the spec of a HelmChartConfig. Invalid YAML counts as empty, since no chart is installed with it."""
    try:
        content = safe_yaml.read(spec.get("valuesContent") or "")
    except safe_yaml.BeyondLimits as error:
        raise Misunderstood("cannot check Traefik's valuesContent", str(error), edit_values_cure()) from error
    except ValueError:
        content = None
    values = _merge(content if isinstance(content, dict) else {}, spec.get("values") or {})
    return ChartConfig(values, bool(spec.get("valuesSecrets")))


def _merge(base: Any, override: Any) -> Any:
    if not (isinstance(base, Mapping) and isinstance(override, Mapping)):
        return override
    return {**base, **{key: _merge(base.get(key), value) for key, value in override.items()}}


def get_nested(values: Any, *keys: str) -> Any:
    for key in keys:
        values = values.get(key) if isinstance(values, Mapping) else None
    return values


def list_ports(values: Mapping[str, Any]) -> list[str]:
    ports = values.get("ports")
    return list(ports) if isinstance(ports, Mapping) else []


def edit_values_cure(*changes: str) -> str:
    """Return a cure that lists these changes to the values, and says where to make them."""
    where = (
        "Edit the HelmChartConfig, or its file in /var/lib/rancher/k3s/server/manifests if it has one. "
        "Then run the upgrade again."
    )
    return join_hints(*changes, run_hint(where, "kubectl -n kube-system edit helmchartconfig traefik"))


def has_chart(release: str, chart: int) -> bool:
    """Check whether a k3s release includes this version of the chart, or a later one."""
    first_releases = FIRST_RELEASES[chart]
    same_minor = (first for first in first_releases if minor_version_of(first) == minor_version_of(release))
    # A minor version that is not listed has the chart only if it is newer than all that are.
    threshold = next(same_minor, first_releases[-1])
    return parse_version(release) >= parse_version(threshold)


def check_values(values: Mapping[str, Any], running: str, goal: str) -> tuple[Problem, ...]:
    """Return one problem with the values that work in the release `running` and are ignored in `goal`, or none."""
    moves = [move for move in MOVED_VALUES if has_chart(goal, move.chart) and not has_chart(running, move.chart)]
    lost = dict(paths for move in moves for paths in _find_lost(values, move))
    if not lost:
        return ()
    copies = ", ".join(f"{old} to {new}" for old, new in lost.items())
    return (
        Problem(
            f"the Traefik chart in k3s {goal} would silently ignore some of your values",
            f"the HelmChartConfig traefik sets {', '.join(lost)}",
            edit_values_cure(f"Copy {copies}. Keep the old values until the upgrade is complete."),
        ),
    )


def _find_lost(values: Mapping[str, Any], move: MovedValue) -> Iterator[tuple[str, str]]:
    """Yield the old and new path of each value that is set at the old path and not repeated at the new one."""
    for port in list_ports(values) if EACH_PORT in move.old else [""]:
        old_path = [port if key == EACH_PORT else key for key in move.old.split(".")]
        new_path = [port if key == EACH_PORT else key for key in move.new.split(".")]
        old = get_nested(values, *old_path)
        new = get_nested(values, *new_path)
        has_effect = old and old != move.default
        is_repeated = new and (move.is_restructured or _includes(new, old))
        if has_effect and not is_repeated:
            yield ".".join(map(str, old_path)), ".".join(map(str, new_path))


def _includes(new: object, old: object) -> bool:
    if isinstance(old, list) and isinstance(new, list):
        return all(item in new for item in old)
    return new == old


def describe_unchecked(config: ChartConfig, goal: str) -> str:
    """Return a warning if the user has values that cannot be checked against the release `goal`, otherwise ""."""
    advice = "Compare them with the upgrade notes at https://github.com/traefik/traefik-helm-chart/releases."
    same_minor = (last for last in LAST_CHECKED if minor_version_of(last) == minor_version_of(goal))
    if config.values and parse_version(goal) > parse_version(next(same_minor, LAST_CHECKED[-1])):
        return f"Your Traefik values were not checked, because k3s {goal} is newer than homelab's data. {advice}"
    if config.has_secret_values:
        return f"The Traefik values that you keep in Secrets (valuesSecrets) were not checked. {advice}"
    return ""
