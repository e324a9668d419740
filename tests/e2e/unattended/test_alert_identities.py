"""An update repeats no open alert, although its wording has changed. Commit 705ceb62 stored these identities."""

import json

from support.scenarios.long_waits import with_sparse_polling
from support.scenarios.world import NAME, ready_members
from support.server_faults import Server, break_server


def run_schedule(homelab):
    """Start a scheduled run, and return the kind and subject of each failure and warning reported so far."""
    homelab("--cron", BACKUP_DIR="off")
    rows = [row for file in homelab.home.rglob("reported.json") for row in json.loads(file.read_text())["notices"]]
    return {f"{row['kind']}:{row['subject']}" for row in rows if row["kind"].startswith(("failed", "warning"))}


@with_sparse_polling
def test_offline_host_and_stopped_k3s_keep_their_identities(lab, homelab, shared_clock):
    lab.reset("healthy")
    lab.fault("node-down", node="pve3")
    shared_clock.advance(1200)
    assert run_schedule(homelab) == {"failed-while-unreachable:pve3"}

    lab.reset("healthy")
    lab.shell("pve3", "pvesm set vmdata --nodes pve1,pve3; qm migrate 102 pve1 --online --with-local-disks")
    lab.fault("node-down", node="pve3")  # now that its VM has moved, a warning quotes the host's error
    lab.shell(NAME, "systemctl stop k3s-agent || systemctl stop k3s")
    lab.wait_until(lambda: NAME not in ready_members(lab))
    shared_clock.advance(1200)
    assert run_schedule(homelab) == {
        "failed-while-unreachable:pve3",
        "failed:fefcd2cc647550be",
        "warning:226f6be174d5513e",
    }


@with_sparse_polling
def test_faults_of_the_only_server_keep_their_identities(lab, homelab, shared_clock):
    lab.reset("self-founded", servers=1)
    shared_clock.advance(600)
    run_schedule(homelab)

    lab.shell("k3s-vm-pve1", "systemctl stop k3s")
    shared_clock.advance(600)
    assert run_schedule(homelab) == {"failed:8da03628fc1e2f49"}

    break_server(Server(lab, shared_clock, "pve1"), "os-broken-by-crash")
    assert run_schedule(homelab) == {"failed-while-stopped:0ab3a470d52ff17e", "failed:8da03628fc1e2f49"}
