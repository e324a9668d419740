"""Which pods a pass deletes so that they spread. The nodes a and b are agents on different hosts."""

from unittest.mock import MagicMock, Mock

import pytest

from homelab.errors import Unreachable
from homelab.k3s_manager.cluster.server import K3sServer
from homelab.k3s_manager.workloads.spreading import spread_system_pods
from homelab.model import Action, K3sFacts, Plan, Verdict
from unit.builders import k3s_node, node_facts, node_plan
from unit.system_objects import system_pod


def spread(pods="AA", *, before="a", replicas=2, is_restore=False, error=None, **of_b):
    """Return the numbers of the deleted pods, and the warnings. In `pods`, a capital is a ready pod on that node."""
    nodes = (k3s_node("a", uid="a", is_server=False), k3s_node("b", uid="b", is_server=False, **of_b))
    objects = [system_pod(letter.lower(), is_ready=letter.isupper()) for letter in pods]
    for number, pod in enumerate(objects):
        pod["metadata"]["name"] = str(number)
    server = Mock(spec=K3sServer, nodes=lambda: nodes, list_objects=lambda _: objects, kubectl=Mock(side_effect=error))
    warnings = []
    context = MagicMock(report=Mock(warn=warnings.append))
    context.config.k3s.system_replicas = replicas
    context.config.request.is_restore = is_restore
    cluster = K3sFacts(is_wanted=True, nodes=tuple(node for node in nodes if node.name in before))
    plan = Plan((node_plan(Action.CREATE, node_facts(Verdict.ABSENT)),), cluster)

    spread_system_pods(context, MagicMock(ask=lambda request: request(server)), plan)

    return [int(word) for call in server.kubectl.call_args_list for word in call.args if word.isdigit()], warnings


PASSES = {
    "a node has joined": ({}, [0]),
    "the ready pod stays": ({"pods": "aAa"}, [0, 2]),
    "all are still starting": ({"pods": "aa"}, [0]),
    "a resumed restore without the key": ({"before": "ab", "replicas": None, "is_restore": True}, [0]),
    "the new node's pod is starting": ({"pods": "AAb"}, []),
    "the only pod": ({"pods": "A"}, []),
    "no node has joined": ({"before": "ab"}, []),
    "no key": ({"replicas": None}, []),
    "the new node is tainted": ({"taints": ("gpu:NoSchedule",)}, []),
    "the new node is down": ({"is_ready": False}, []),
}


@pytest.mark.parametrize(("situation", "deleted"), PASSES.values(), ids=list(PASSES))
def test_only_spare_pods_with_a_place_to_go_are_deleted(situation, deleted):
    assert spread(**situation) == (deleted, [])


def test_failure_is_a_warning_that_names_status():
    _, (warning,) = spread(error=Unreachable("the server", "connection reset"))

    assert warning.cure.endswith("status")
