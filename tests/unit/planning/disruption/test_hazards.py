"""The table of hazards is complete, and the pure decisions behind the checkpoint."""

import pytest

from homelab.health_checker.disruption_hazards.checkpoint import FINDERS
from homelab.k3s_manager.workloads.tolerations import tolerates
from homelab.model import K3sFacts, K3sNode, VmConfig, VmFacts
from homelab.planning.disruption.disruptions import OFF, RUNNING
from homelab.planning.disruption.etcd_quorum import find_quorum_loss
from homelab.planning.disruption.hazards import DEFER, POLICY, REFUSE, WARN, Disruption, Effect, Hazard, choose_response


def step(effect, status=RUNNING):
    return Disruption(effect, VmFacts("pve1", 100, status, VmConfig({})))


def test_every_hazard_has_a_finder_and_a_decision_for_every_effect():
    assert set(FINDERS) == set(Hazard)
    assert [(hazard, effect) for hazard in Hazard for effect in Effect if effect not in POLICY.get(hazard, {})] == []


def test_only_a_shared_disk_keeps_a_vm_off_and_nothing_prevents_a_reset():
    def list_obstacles(planned):
        return [hazard for hazard in Hazard if choose_response(hazard, planned, is_unattended=True) in (REFUSE, DEFER)]

    assert list_obstacles(step(Effect.START, OFF)) == list_obstacles(step(Effect.RESTART, OFF)) == [Hazard.SHARED_DISK]
    assert list_obstacles(step(Effect.RESET)) == list_obstacles(step(Effect.STOP)) == []


@pytest.mark.parametrize(
    ("hazard", "planned", "is_unattended", "response"),
    [
        (Hazard.LAST_REPLICA, step(Effect.SWAP_OS), True, DEFER),
        (Hazard.LAST_REPLICA, step(Effect.SWAP_OS), False, WARN),
        (Hazard.LAST_REPLICA, step(Effect.SWAP_OS, OFF), True, None),
        (Hazard.ETCD_QUORUM, step(Effect.RESTART).accepting(Hazard.ETCD_QUORUM), False, WARN),
        (Hazard.OWN_VM, step(Effect.RESTART).accepting(Hazard.ETCD_QUORUM), False, REFUSE),
        (Hazard.CANNOT_START, step(Effect.STOP, OFF), False, WARN),
        (Hazard.UNPARSABLE_CONFIG, step(Effect.REBOOT), True, REFUSE),
        (Hazard.UNPARSABLE_CONFIG, step(Effect.STOP_PODS), False, REFUSE),
        (Hazard.UNPARSABLE_CONFIG, step(Effect.SWAP_OS, OFF), True, None),
    ],
)
def test_response_depends_on_the_run_and_the_state_of_the_vm(hazard, planned, is_unattended, response):
    assert choose_response(hazard, planned, is_unattended=is_unattended) is response


@pytest.mark.parametrize(
    ("servers", "leftovers", "cure"),
    [
        ("up", [], None),
        ("up up", [], None),
        ("up up up", [], None),
        ("down up down", [], None),
        ("up up up up down", [], None),
        ("up up down", [], "start s2"),
        ("up down up", [], "status"),
        ("up up up down down", [], "status"),
        ("up up", ["old-1a2b"], "leftover member"),
    ],
)
def test_etcd_needs_a_ready_server_only_if_another_is_down_and_the_rest_are_no_majority(servers, leftovers, cure):
    nodes = tuple(
        K3sNode(f"s{number}", state == "up", f"uuid{number}", "", is_server=True, is_etcd=True, is_etcd_voter=True)
        for number, state in enumerate(servers.split())
    )

    loss = find_quorum_loss("uuid0", K3sFacts(is_wanted=True, nodes=nodes), leftovers, startable={"s2"})

    assert loss is None if cure is None else cure in loss.cure


@pytest.mark.parametrize(
    ("toleration", "is_tolerated"),
    [
        ({"operator": "Exists"}, True),
        ({"key": "gpu", "operator": "Exists"}, True),
        ({"key": "gpu", "value": "true", "effect": "NoSchedule"}, True),
        ({"key": "gpu", "value": "false"}, False),
        ({"key": "gpu"}, False),
        ({"key": "ssd", "operator": "Exists"}, False),
        ({"operator": "Exists", "effect": "NoExecute"}, False),
    ],
)
def test_toleration_must_match_the_key_the_value_and_the_effect(toleration, is_tolerated):
    assert tolerates({"spec": {"tolerations": [toleration]}}, "gpu=true:NoSchedule") is is_tolerated
