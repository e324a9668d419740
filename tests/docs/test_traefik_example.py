"""The manual's HelmChartConfig replaces homelab's own, so it must repeat all of its values."""

from importlib import resources

import yaml

from homelab.k3s_manager.upgrade.traefik_values import LAST_CHECKED, check_values
from homelab.k3s_manager.workloads.system_replicas import Target, format_traefik_values, parse_own_replicas


def test_example_is_a_redirect_with_the_values_that_homelab_writes():
    page = resources.files("homelab").joinpath("help/k3s.md").read_text("utf-8")
    (block,) = (part for part in page.split("```") if "kind: HelmChartConfig" in part)
    config = yaml.safe_load(block.removeprefix("yaml"))
    values = yaml.safe_load(config["spec"]["valuesContent"])

    assert parse_own_replicas(config) is None
    assert check_values(values, "v1.33.0+k3s1", LAST_CHECKED[-1]) == ()
    assert values.pop("ports")["web"]["http"]["redirections"]["entryPoint"]["scheme"] == "https"
    assert values == yaml.safe_load(format_traefik_values(Target(3, prefers_same_node=True)))
