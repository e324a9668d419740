"""The network settings of a new k3s cluster."""

import pytest

from homelab.k3s_manager.membership.bootstrap import ALTERNATIVE_CIDRS, choose_cidrs


@pytest.mark.parametrize(
    ("route", "ranges"),
    [
        ("default via 192.168.4.1 dev eth0 proto dhcp src 192.168.4.50 metric 100", {}),
        ("default via 10.41.0.1 dev eth0", {}),
        ("", {}),
        ("default via 10.42.0.1 dev eth0 proto dhcp src 10.42.0.50 metric 100", ALTERNATIVE_CIDRS),
        ("default via 10.43.7.1 dev eth0 onlink", ALTERNATIVE_CIDRS),
    ],
)
def test_pod_network_avoids_a_lan_in_the_default_k3s_range(route, ranges):
    assert choose_cidrs(route) == ranges
