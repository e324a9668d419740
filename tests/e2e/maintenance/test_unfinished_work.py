"""Every command names the work that an earlier one left unfinished, and how to resume it."""

import json

from support.scenarios.interruptions import killed, killed_at_command
from support.scenarios.long_waits import with_sparse_polling
from support.scenarios.releases import PATCH

pytestmark = with_sparse_polling

UPGRADE = ("upgrade", "--to", PATCH, "--yes")


def test_half_finished_upgrade_and_its_interrupted_rollback_are_named_by_every_command(lab, homelab):
    lab.reset("self-founded", servers=1)
    with killed_at_command("restart --no-block k3s-agent"):
        homelab(*UPGRADE)

    scheduled = homelab("--cron")

    assert (scheduled.exit_code, f"upgrade --to {PATCH}" in scheduled.err) == (0, True), scheduled.text
    status, doctor, plan = (json.loads(homelab(name, "--json").out) for name in ("status", "doctor", "plan"))
    (work,) = status["unfinished"]
    assert work["command"].endswith(f"upgrade --to {PATCH}")
    assert doctor["unfinished"] == plan["unfinished"] == [work]
    assert (status["exit_code"], plan["exit_code"], doctor["findings"][0]["what"]) == (1, 0, work["what"])
    assert "nothing to do" not in homelab("status").out
    refused = homelab("renew", "pve3")
    assert (refused.exit_code, work["command"] in refused.err) == (1, True), refused.text

    with killed_at_command("--cluster-reset"):
        homelab("restore", "--rollback", "--yes")

    for name in ("status", "doctor", "plan", "backup", "kubeconfig"):
        text = homelab(name).text
        assert ("restore --rollback /" in text, "start k3s" in text) == (True, False), text
    assert len(json.loads(homelab("plan", "--json").out)["unfinished"]) == 1


def test_upgrade_and_the_renewal_of_another_vm_wait_for_an_interrupted_rebuild(lab, homelab):
    lab.reset("healthy")
    with killed("POST", "/nodes/pve3/qemu/102/status/start"):
        homelab("--replace", "pve3")

    for words in (UPGRADE, ("renew", "pve2")):
        refused = homelab(*words)

        assert (refused.exit_code, "rebuild of k3s-vm-pve3 is not finished" in refused.err) == (1, True), refused.text
        assert "--node pve3\n" in refused.err
        assert refused.err.endswith("undo k3s-vm-pve3\n")
