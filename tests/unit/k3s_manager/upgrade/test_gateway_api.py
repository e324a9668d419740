"""When an upgrade would overwrite CRDs of the Gateway API that k3s has not installed."""

import pytest

from homelab.k3s_manager.upgrade.gateway_api import check_crds, will_install_crds
from unit.builders import k3s_node

OLD, NEW = "v1.36.3+k3s1", "v1.37.1+k3s1"
NAME = "gateways.gateway.networking.k8s.io"
OF_K3S = {"meta.helm.sh/release-name": "traefik-crd", "meta.helm.sh/release-namespace": "kube-system"}


@pytest.mark.parametrize(
    ("node", "goal", "expected"),
    [
        ({}, NEW, True),
        ({"settings": None}, NEW, True),
        ({"settings": {"disable": ["traefik"]}}, "v1.38.0+k3s1", True),
        ({"settings": {"disable": "traefik,gateway-api-crd"}}, NEW, False),
        ({"is_server": False}, NEW, False),
        ({"version": "v1.37.0+k3s1"}, NEW, False),
        ({}, "v1.36.4+k3s1", False),
    ],
)
def test_only_a_server_that_reaches_1_37_without_the_flag_installs_the_crds(node, goal, expected):
    server = k3s_node("a")._replace(version=OLD, is_server=True, settings={})

    assert will_install_crds([server._replace(**node)], goal) == expected


@pytest.mark.parametrize(
    ("annotations", "is_named"),
    [
        (OF_K3S, False),
        (OF_K3S | {"meta.helm.sh/release-name": "gateway-api-crd"}, False),
        (None, True),
        (OF_K3S | {"meta.helm.sh/release-name": "envoy-gateway"}, True),
        (OF_K3S | {"meta.helm.sh/release-namespace": "traefik"}, True),
        (OF_K3S | {"gateway.networking.k8s.io/channel": "experimental"}, True),
    ],
)
def test_crd_is_named_unless_it_is_from_a_chart_of_k3s(annotations, is_named):
    problems = check_crds([{"metadata": {"name": NAME, "annotations": annotations}}], NEW)

    assert [problem.why for problem in problems] == ([NAME] if is_named else [])
