"""Which options `delete-vm` needs in each situation."""

import pytest

from homelab.model import TAG_AGENT, Guard
from homelab.planning.guards.deletion import FORCE_HINT, DeletionFacts, find_blockers
from unit.builders import vm

SNAPSHOTS = Guard("it has snapshots", "Delete them.")
LOCK = Guard("it is locked", "Wait.", is_absolute=True)
VOLUMES = Guard("it has volumes", "Move them.", protects_k3s=True, protects_data=True)
VOTER = Guard("it is a voter", "Add a server.", protects_k3s=True)
QUORUM = Guard("etcd would lose its quorum", "Start the others.")
TWIN = Guard("another VM has its UUID", "Delete that.", is_absolute=True)
PLAIN_AGENT = DeletionFacts(
    vm({"tags": f"homelab;{TAG_AGENT}"}), (), (), is_cluster_known=True, has_left_k3s=False, may_have_lost_volumes=False
)
ABANDONED = {"has_left_k3s": True, "is_cluster_known": False}
FORCE = "--force"
DATA_LOSS = "--allow-data-loss"
NEVER = {"an option that does not exist"}


def decide(changes, options=()):
    facts = PLAIN_AGENT._replace(**changes)
    return find_blockers(facts, is_forced=FORCE in options, accepts_data_loss=DATA_LOSS in options)


@pytest.mark.parametrize(
    ("changes", "needed"),
    [
        pytest.param({}, set(), id="plain"),
        pytest.param({"vm": vm({"tags": ""})}, {FORCE}, id="foreign"),
        pytest.param({"vm": vm({"tags": ""}), "is_managed_node": True}, set(), id="older-than-homelab"),
        pytest.param(
            {"vm": vm({"tags": ""}), "is_managed_node": True, "guards": (VOLUMES,)},
            {DATA_LOSS},
            id="older-volumes",
        ),
        pytest.param({"guards": (SNAPSHOTS,)}, {FORCE}, id="snapshots"),
        pytest.param({"guards": (VOTER,)}, {FORCE}, id="voter"),
        pytest.param({"guards": (VOLUMES,)}, {DATA_LOSS}, id="volumes"),
        pytest.param({"guards": (SNAPSHOTS, VOLUMES)}, {FORCE, DATA_LOSS}, id="snapshots-and-volumes"),
        pytest.param({"guards": (LOCK,)}, NEVER, id="locked"),
        pytest.param({"cluster_guards": (QUORUM,)}, NEVER, id="quorum"),
        pytest.param({"guards": (VOTER,), "cluster_guards": (QUORUM,)}, NEVER, id="last-voter"),
        pytest.param({"may_be_stuck": True, "cluster_guards": (QUORUM,)}, NEVER, id="stuck-server"),
        pytest.param({"may_be_stuck": True, "is_cluster_known": False}, {DATA_LOSS}, id="stuck-agent"),
        pytest.param({"cluster_guards": (TWIN,)}, NEVER, id="twin"),
        pytest.param({"is_cluster_known": False}, {DATA_LOSS}, id="unknown-volumes"),
        pytest.param({"is_cluster_known": False, "vm": vm({"tags": "homelab"})}, set(), id="never-joined"),
        pytest.param({**ABANDONED, "guards": (VOTER, VOLUMES)}, set(), id="abandoned"),
        pytest.param({**ABANDONED, "guards": (SNAPSHOTS,)}, {FORCE}, id="abandoned-with-snapshots"),
        pytest.param({**ABANDONED, "may_have_lost_volumes": True}, {DATA_LOSS}, id="abandoned-with-volumes"),
    ],
)
@pytest.mark.parametrize("options", [(), (FORCE,), (DATA_LOSS,), (FORCE, DATA_LOSS)], ids=" ".join)
def test_vm_is_deleted_only_with_the_needed_options_and_force_is_suggested_only_if_it_helps(changes, needed, options):
    missing = needed.difference(options)

    blockers = decide(changes, options)

    assert bool(blockers) == bool(missing)
    assert any(FORCE_HINT in blocker.cure for blocker in blockers) == (missing == {FORCE})


@pytest.mark.parametrize(("options", "shown"), [((), (VOTER, TWIN)), ((FORCE,), (TWIN, QUORUM))])
def test_each_reason_is_shown_once(options, shown):
    assert decide({"guards": (VOTER,), "cluster_guards": (QUORUM, TWIN)}, options) == shown
