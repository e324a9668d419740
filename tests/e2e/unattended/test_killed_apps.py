"""The owner hears of an app that is killed for lack of memory."""

import json
import time
from shlex import quote

from support.scenarios.world import NAME

DAY_MINUTES = 24 * 60


def add_killed_pod(home, replica_set):
    """Create a pod of this ReplicaSet whose container has just been killed, and return its name."""
    name = f"{replica_set}-x2x8k"
    metadata = {"name": name, "namespace": "default", "ownerReferences": [{"kind": "ReplicaSet", "name": replica_set}]}
    spec = {"nodeName": NAME, "containers": [{"name": "main", "image": "nginx"}]}
    pod = json.dumps({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec})
    home.lab.shell(NAME, f"echo {quote(pod)} > /tmp/pod.json && k3s kubectl create -f /tmp/pod.json")
    home.clock.advance(60)

    end = {"reason": "OOMKilled", "finishedAt": time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(home.clock.now()))}
    container = {"name": "main", "state": {"running": {}}, "lastState": {"terminated": end}}
    patch = json.dumps({"status": {"containerStatuses": [container]}})
    home.lab.shell(NAME, f"k3s kubectl patch pod {name} --type=merge -p {quote(patch)}")
    return name


def test_app_that_is_killed_daily_under_new_names_is_one_message_in_a_week(quick_start):
    home = quick_start(BACKUP_DIR="off")

    for day in range(7):
        pod = add_killed_pod(home, f"photos-7d9c5b6f{day}")
        assert [run.exit_code for run in home.tick(DAY_MINUTES, every=DAY_MINUTES)] == [0]

    (message,) = home.taken()
    assert message.title.endswith("The app default/photos was killed for lack of memory: update")
    status = home.must("status")
    assert f"describe pod {pod}" in status.text
    assert "Not healthy" not in status.text
