"""k3s resets the zone and the region from their beta labels, so both are set together."""

from unittest.mock import Mock

import pytest

from homelab.k3s_manager.cluster.server import K3sServer
from homelab.k3s_manager.nodes.node_sync import move_zone, with_beta_labels
from homelab.model.settings import ZONE_LABEL
from unit.builders import k3s_node


@pytest.mark.parametrize(
    ("label", "added"),
    [
        ("topology.kubernetes.io/zone=pve2", ["failure-domain.beta.kubernetes.io/zone=pve2"]),
        ("topology.kubernetes.io/region=home", ["failure-domain.beta.kubernetes.io/region=home"]),
        ("topology.kubernetes.io/rack=1", []),
        ("zone=attic", []),
    ],
)
def test_only_the_zone_and_the_region_get_a_beta_label(label, added):
    assert with_beta_labels([label]) == [label, *added]


@pytest.mark.parametrize(("zone", "is_moved"), [("pve1", True), ("attic", False)])
def test_zone_follows_a_restored_server_unless_the_user_has_chosen_it(zone, is_moved):
    server = Mock(spec=K3sServer)
    server.nodes.return_value = [
        k3s_node("vm1", labels={ZONE_LABEL: zone}),
        k3s_node("vm2", labels={ZONE_LABEL: "pve1"}),
    ]

    move_zone(server, "vm1", "pve1", "spare")

    assert server.kubectl.called is is_moved
