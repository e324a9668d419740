"""Neither an older database nor a scheduled renewal costs a Longhorn volume its data."""

import json
from itertools import takewhile

import pytest

from support.longhorn import PERSISTENT_VOLUME, directory_on, replica, volume
from support.scenarios.saved_home import SavedHome

NODES = ["k3s-vm-pve1", "k3s-vm-pve2", "k3s-vm-pve3"]
THIRD = NODES[2]


def with_longhorn(lab, homelab, document, holders):
    lab.reset("self-founded", servers=3)
    home = SavedHome(lab, homelab)
    home.create("PersistentVolume", "pvc-1", **PERSISTENT_VOLUME)
    for item in (document, *map(replica, holders)):
        home.create(name=item["metadata"]["name"], **item)
    for node in holders:
        lab.shell(node, f"mkdir -p {directory_on(node)}")
    return home


@pytest.mark.parametrize(
    ("arguments", "is_listed", "warning"),
    [
        (["--rollback", "latest"], True, "has to rebuild replicas of 1 volume (apps/photos)"),
        (["--rollback", "latest"], False, "can empty Longhorn volumes"),
        (["--rollback", "--from-server"], True, "Longhorn volumes can lose data"),
        (["latest"], True, "Longhorn volumes can lose data"),
        (["latest"], False, "can empty Longhorn volumes"),
    ],
)
def test_deleted_replica_is_blocked_before_its_node_starts(lab, homelab, arguments, is_listed, warning):
    home = with_longhorn(lab, homelab, volume(), NODES)
    if not is_listed:  # the manifest is then that of an earlier version
        lab.fault("on", do="error", command="k3s kubectl get crd", status=1, text="request timed out")
    home.save()
    lab.clear_faults()
    lab.shell(THIRD, f"rm -r {directory_on(THIRD)}")
    if "--rollback" not in arguments:
        for vmid in lab.snapshot()["vms"]:
            lab.power_off(vmid)

    preview = home("restore", *arguments, "--dry-run")
    earlier = len(lab.requests)
    run = home("restore", *arguments, "--yes")

    assert warning in preview.err, preview.text
    assert (run.exit_code, "mkdir" in run.text) == (0, False), run.text
    kinds = [lab.shell(node, f"stat -c %F {directory_on(node)}").strip() for node in NODES]
    assert kinds == ["directory", "directory", "regular empty file"]
    before_block = takewhile(lambda request: f"touch {directory_on(THIRD)}" not in request.what, lab.requests[earlier:])
    started = {request.node for request in before_block if "systemctl restart" in request.what}
    assert len(started) == (0 if is_listed and "--from-server" not in arguments else 1)


def test_lost_replica_is_reported_and_the_schedule_renews_no_vm_that_has_another(lab, homelab):
    home = with_longhorn(lab, homelab, volume("degraded", scheduled="False"), NODES[1:])
    home("--cron")
    lab.fault("image-renewed")
    disks = [lab.system_disk(vmid) for vmid in (101, 102)]

    status = home("status", "--json")
    run = home("--cron", RENEW_AFTER_DAYS="1", RENEW_WINDOW="00:00-24:00")

    assert status.exit_code == 0
    assert "replicas-lost" in [finding["kind"] for finding in json.loads(status.out)["health"]]
    assert (run.exit_code, "could lose another replica of 1 volume (apps/photos)" in run.text) == (0, True), run.text
    assert [lab.system_disk(vmid) for vmid in (101, 102)] == disks
