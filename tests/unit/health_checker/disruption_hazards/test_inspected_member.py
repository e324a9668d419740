"""Which k3s node the hazard checks take for that of a VM."""

from types import SimpleNamespace

import pytest

from homelab.health_checker.disruption_hazards.inspection import Inspection
from homelab.planning.disruption.hazards import Disruption, Effect
from unit.builders import OTHER_UUID, k3s_cluster, k3s_node, vm

OWN = k3s_node("k3s-vm-pve1")
FORMER = k3s_node("former-name", is_ready=False)


@pytest.mark.parametrize(
    ("values", "nodes", "member"),
    [
        pytest.param({}, [FORMER, OWN], OWN, id="leftover-first"),
        pytest.param({}, [OWN, FORMER], OWN, id="leftover-last"),
        pytest.param({"name": "K3S-vm-pve1"}, [FORMER, OWN], OWN, id="upper-case"),
        pytest.param({}, [FORMER], FORMER, id="renamed-vm"),
        pytest.param({"name": "third-name"}, [FORMER, OWN], OWN, id="renamed-vm-with-leftover"),
        pytest.param({}, [OWN._replace(system_uuid=OTHER_UUID)], None, id="another-machine"),
        pytest.param({"smbios1": ""}, [OWN._replace(system_uuid="")], None, id="no-uuid"),
    ],
)
def test_node_needs_the_uuid_of_the_vm_and_the_one_with_its_name_wins(values, nodes, member):
    cluster = k3s_cluster(*nodes)
    inspection = Inspection(None, SimpleNamespace(last_facts=cluster), Disruption(Effect.RESTART, vm(values)))

    assert inspection.member == member
    assert cluster.nodes_of(vm(values)) == (nodes if member else [])
