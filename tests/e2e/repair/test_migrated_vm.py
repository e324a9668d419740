"""Stories of a VM that its owner has migrated to another node."""

import pytest

from support.scenarios.world import NAME, k3s


@pytest.fixture(autouse=True)
def healthy(lab):
    lab.reset("healthy")


def migrate(lab):
    lab.shell("pve3", "pvesm set vmdata --nodes pve1,pve3; qm migrate 102 pve1 --online --with-local-disks")


@pytest.mark.parametrize(("settings", "warns"), [({}, True), ({"NODE_OFTEN_OFF_3": "1"}, False)])
def test_run_succeeds_while_the_old_host_is_off(lab, homelab, settings, warns):
    migrate(lab)
    lab.fault("node-down", node="pve3")

    run = homelab(**settings)

    assert run.exit_code == 0, run.text
    assert ("cannot reach Proxmox node pve3" in run.err) is warns
    assert "3 of 3 VMs running" in run.out
    assert k3s(lab)["nodes"][NAME]["labels"]["topology.kubernetes.io/zone"] == "pve1"
    assert "Ready on pve1" in homelab("status", **settings).out


def test_vm_whose_own_node_is_off_is_upgraded_with_the_others(lab, homelab):
    migrate(lab)
    lab.fault("node-down", node="pve3")

    run = homelab("upgrade", "--yes")

    assert run.exit_code == 0, run.text
    assert k3s(lab)["nodes"][NAME]["version"] != lab.spec.k3s_version


@pytest.mark.parametrize("is_stopped_by_user", [True, False])
def test_scheduled_run_reads_on_the_old_host_who_stopped_the_vm(lab, homelab, is_stopped_by_user):
    if is_stopped_by_user:
        lab.shell("pve3", "qm shutdown 102")
    migrate(lab)
    lab.power_off(102)

    run = homelab("--cron")

    assert run.exit_code == 0, run.text
    assert "power cut" not in run.text
    assert lab.snapshot()["vms"][102]["status"] == ("stopped" if is_stopped_by_user else "running")


def test_vm_on_another_node_that_is_off_is_told_so(lab, homelab):
    migrate(lab)
    lab.fault("node-down", node="pve1")

    run = homelab()

    assert run.exit_code == 3, run.text
    assert (
        "pve3: no changes were made: the VM is on pve1, which is unreachable\n  Check that the node is powered on"
        in run.err
    )
