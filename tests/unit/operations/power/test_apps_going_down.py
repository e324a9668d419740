"""What `stop` and `move` say if the apps on a VM cannot be listed."""

from unittest.mock import Mock

from homelab.errors import Unreachable
from homelab.k3s_manager import K3sManager
from homelab.model import Facts, Verdict
from homelab.operations.power.selection import describe_apps_going_down
from unit.builders import k3s_cluster, node_facts, vm


def test_unreadable_pods_are_not_taken_for_no_apps():
    node = node_facts(Verdict.HEALTHY, vm())
    k3s = Mock(K3sManager, **{"stream_pods.side_effect": Unreachable("the Kubernetes API")})

    text = describe_apps_going_down(k3s, Facts((node,), k3s_cluster()), [node])

    assert text.startswith("Any app with a volume on k3s-vm-pve1 will be down.")
