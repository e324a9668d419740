"""Which of Longhorn's replicas have a directory, and which volumes lack one that they could have."""

import pytest

from homelab.k3s_manager.workloads.longhorn_replicas import Replica, list_replicas, list_shortages
from support.longhorn import EARLIER, directory_on, replica, volume
from unit.builders import k3s_node

STUCK = volume("degraded", scheduled="False")
TWO = [replica("a"), replica("b")]
TAINTED = {"taints": ("role=gpu:NoSchedule",)}
LISTED = Replica("apps/photos", "a", directory_on("a"))


@pytest.mark.parametrize(
    ("changes", "listed"),
    [
        ({}, [LISTED]),
        ({"diskPath": "/mnt/ssd"}, [LISTED._replace(path="/mnt/ssd/replicas/pvc-1-a")]),
        ({"failedAt": EARLIER}, [LISTED._replace(has_failed=True)]),
        ({"volumeName": "deleted"}, [LISTED._replace(volume="deleted")]),
        ({"healthyAt": ""}, []),
        ({"dataDirectoryName": ""}, []),
        ({"dataEngine": "v2"}, []),
    ],
)
def test_only_replicas_that_have_had_data_in_a_directory_are_listed(changes, listed):
    assert list(list_replicas([volume(), replica("a", **changes)])) == listed


SITUATIONS = {
    "no room on the third node": ([STUCK, *TWO], {}, [1]),
    "an unplaced replica": ([STUCK, *TWO, replica("", healthyAt="")], {}, [1]),
    "a failed replica that is not reused": ([STUCK, *TWO, replica("c", failedAt=EARLIER)], {}, [1]),
    "two are lost": ([STUCK, replica("a")], {}, [2]),
    "one of two is lost": ([volume("degraded", "False", wanted=2), replica("a")], {}, [1]),
    "a tainted node that Longhorn uses": ([STUCK, *TWO, replica("c", volumeName="other")], TAINTED, [1]),
    "a tainted node without Longhorn": ([STUCK, *TWO], TAINTED, []),
    "a node that is down": ([STUCK, *TWO], {"is_ready": False}, []),
    "a cordoned node": ([STUCK, *TWO], {"is_cordoned": True}, []),
    "fewer nodes than replicas": ([volume("degraded", "False", wanted=4), *TWO, replica("c")], {}, []),
    "a rebuild is running": ([STUCK, *TWO, replica("c", healthyAt="")], {}, []),
    "a rebuild is to come": ([volume("degraded"), *TWO], {}, []),
    "a detached volume": ([volume("unknown", "False"), *TWO], {}, []),
    "a new volume": ([volume() | {"status": None}], {}, []),
}


@pytest.mark.parametrize(("objects", "third_node", "missing"), SITUATIONS.values(), ids=SITUATIONS)
def test_replica_is_missing_only_if_a_node_could_have_it(objects, third_node, missing):
    nodes = [k3s_node("a"), k3s_node("b"), k3s_node("c", **third_node)]

    assert [shortage.missing_count for shortage in list_shortages(objects, nodes)] == missing


def test_taint_of_a_full_disk_does_not_hide_the_replica_that_is_missing_there():
    full = k3s_node("c", taints=("node.kubernetes.io/disk-pressure:NoSchedule",))

    shortages = list_shortages([STUCK, *TWO], [k3s_node("a"), k3s_node("b"), full])

    assert [shortage.missing_count for shortage in shortages] == [1]
