"""Which address `create-cluster` names for apps."""

import pytest

from homelab.k3s_manager.workloads.app_address import describe_app_address
from homelab.model import K3sFacts
from homelab.model.k3s_args import Flag
from unit.builders import CONFIG, k3s_node

VIP = {"virtual_ip": "192.0.2.200"}
A, B, C = (k3s_node(name, addresses=(f"192.0.2.{number}",)) for number, name in enumerate("abc", start=1))


@pytest.mark.parametrize(
    ("nodes", "settings", "ending"),
    [
        ((A, B, C), VIP, "192.0.2.200, the virtual IP."),
        ((A, B, C), {}, "192.0.2.1 (a). For an address that survives the loss of that VM, set K3S_VIP."),
        ((A,), {}, "192.0.2.1 (a)."),
        ((A._replace(taints=("gpu:NoSchedule",)), B, C), VIP, "192.0.2.200, the virtual IP."),
        ((A._replace(taints=("gpu:NoSchedule",)), B._replace(is_server=False)), VIP, "192.0.2.2 (b)."),
        ((A, B, C), VIP | {"server_args": (Flag("disable", "servicelb"),)}, ""),
        ((), VIP, ""),
    ],
)
def test_address_is_one_at_which_servicelb_listens(nodes, settings, ending):
    advice = describe_app_address(CONFIG.k3s._replace(**settings), K3sFacts(is_wanted=True, nodes=nodes))

    assert advice.removeprefix("Point the DNS names of your apps at ") == ending
