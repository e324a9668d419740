"""VMs that their owner has put under Proxmox HA, or has replicated to another node."""

import json
import re

from support.scenarios.long_waits import with_sparse_polling
from support.scenarios.one_disk import member, with_photo
from support.scenarios.pasting import list_commands, paste
from support.scenarios.saved_home import SavedHome
from support.scenarios.world import ALL_MEMBERS, all_ready, ready_members, uuids, vm_on, voters

THIRD = "k3s-vm-pve3"


def fail_over(home):
    """Switch off pve3, whose server has local disks, until HA has moved the VM's configuration to pve1."""
    home.lab.shell("pve1", "ha-manager add vm:102")
    home.tick()
    home.kill_host("pve3")
    home.tick(10, every=5)


@with_sparse_polling
def test_server_that_ha_has_moved_without_its_disks_returns_to_them_by_the_printed_steps(lab, quick_start):
    lab.reset("self-founded", servers=3)
    home = quick_start(None)
    with_photo(lab, THIRD)
    lab.shell(THIRD, "sync")
    before = member(lab, THIRD)
    fail_over(home)
    home.revive_host("pve3")
    home.tick(10, every=10)

    status = home.laptop("status")
    refusal = home.laptop("rebuild", THIRD, "--yes")
    assert (refusal.exit_code, list_commands(refusal.err)) == (3, list_commands(status.out)), refusal.text
    paste(home, list_commands(status.out), host="pve1")

    home.tick()
    home.must("status")
    assert (member(lab, THIRD), all_ready(lab)) == (before, True)


@with_sparse_polling
def test_server_that_ha_has_moved_off_a_host_that_is_gone_for_good_is_replaced_by_the_printed_steps(lab, quick_start):
    lab.reset("self-founded", servers=3)
    home = quick_start(None)
    fail_over(home)

    *way_back, _start, details = list_commands(home.laptop("status").out)
    paste(home, way_back, host="pve1")
    paste(home, list_commands(home.laptop(*details.split()[1:]).out)[:2])

    assert (len(voters(lab)), all_ready(lab)) == (3, True)


def test_vm_that_ha_has_stopped_is_left_to_it_and_comes_back_with_the_suggested_command(lab, homelab):
    lab.reset("healthy")
    lab.shell("pve3", "ha-manager add vm:102; qm shutdown 102")
    lab.wait_until(lambda: vm_on(lab, "pve3")[1]["status"] == "stopped")
    before = uuids(lab)

    run = homelab()

    assert run.exit_code == 3, run.text
    (cure,) = re.findall(r"(ha-manager set vm:102 --state started)", run.err)
    lab.shell("pve3", cure)
    lab.wait_until(lambda: ready_members(lab) == ALL_MEMBERS)
    assert (homelab().exit_code, uuids(lab)) == (0, before)


def test_vm_under_ha_that_sees_its_data_disk_only_after_a_restart_is_restarted_through_ha(lab, homelab):
    lab.reset("healthy", disks=1)
    lab.fault("no-disk-hotplug")
    lab.slow_shutdowns(70)  # HA's own task ends long before the shutdown
    lab.shell("pve3", "ha-manager add vm:102")

    run = homelab("data-disk", "pve3")

    assert run.exit_code == 0, run.text
    assert ready_members(lab) == ALL_MEMBERS
    assert "state started" in lab.shell("pve3", "ha-manager config")


def test_destroy_deletes_nothing_while_one_vm_is_an_ignored_ha_resource(lab, homelab):
    lab.reset("healthy")
    lab.shell("pve3", "ha-manager add vm:102 --state ignored")
    before = uuids(lab)

    doctor = homelab("doctor", "pve3")
    run = homelab("destroy", "--yes", "pve1")

    assert "Proxmox HA manages this VM" in doctor.out
    assert doctor.exit_code == 0, doctor.text
    assert (run.exit_code, uuids(lab)) == (1, before), run.text
    assert "ha-manager remove vm:102" in run.err


def test_restore_does_not_start_an_ha_resource(lab, homelab):
    lab.reset("self-founded", servers=1)
    home = SavedHome(lab, homelab).save()
    lab.shell("pve1", "qm stop 100; ha-manager add vm:100 --state stopped")

    run = home.restore()

    assert run.exit_code != 0, run.text
    assert "ha-manager remove vm:100" in run.err
    assert "state stopped" in lab.shell("pve1", "ha-manager config")


def test_replicated_vm_is_rebuilt_just_after_a_disk_was_deleted_and_its_job_keeps_working(lab, homelab):
    def read_state():
        return json.loads(lab.shell("pve2", "pvesh get /nodes/pve2/replication --output-format json"))[0]

    lab.reset("healthy")
    lab.shell("pve2", "pvesm set local-zfs --nodes pve1,pve2; qm set 101 --scsi1 local-zfs:1")
    lab.shell("pve2", "qm set 101 --delete scsi1; pvesr create-local-job 101-0 pve1")
    lab.wait_until(lambda: read_state()["last_sync"])
    lab.shell("pve2", "qm set 101 --delete unused0")
    jobs, before = lab.shell("pve2", "pvesr list"), uuids(lab)

    run = homelab("--replace", "pve2")

    assert run.exit_code == 0, run.text
    assert uuids(lab)[101] != before[101]
    assert lab.shell("pve2", "pvesr list") == jobs
    earlier = read_state()
    lab.shell("pve2", "pvesr schedule-now 101-0")
    lab.wait_until(lambda: read_state() != earlier)
    assert read_state()["fail_count"] == 0


def test_replicated_vm_is_deleted_after_the_suggested_command(lab, homelab):
    lab.reset("healthy")
    lab.shell("pve2", "pvesr create-local-job 101-0 pve1")

    refused = homelab.delete("pve2", "101", "--force", "--yes")

    (cure,) = re.findall(r"(pvesr delete .+)", refused.err)
    lab.shell("pve2", cure)
    lab.wait_until(lambda: "101-0" not in lab.shell("pve2", "pvesr list"))
    run = homelab.delete("pve2", "101", "--force", "--yes")
    assert run.exit_code == 0, run.text
    assert 101 not in uuids(lab)
