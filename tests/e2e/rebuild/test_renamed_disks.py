"""After a migration, the name of an old OS disk in the notes means a disk of the user, which has the same size."""

import pytest

from support.scenarios.interruptions import killed
from support.scenarios.old_disks import unused_disks
from support.scenarios.world import ALL_MEMBERS, ready_members

NAME = "k3s-vm-pve3"
LIVE = "--online --with-local-disks"
PRUNE_ALL = ("prune", NAME, "--allow-data-loss", "--yes")


@pytest.fixture(autouse=True)
def marked_os(lab):
    lab.reset("healthy")
    lab.shell(NAME, "mkdir -p /srv; echo first > /srv/os")
    lab.shell("pve3", "pvesm set vmdata --nodes pve1,pve3")


def swap_names(lab):
    """Migrate the VM to pve1 and back, so that the user's disk gets the old OS disk's name. Return that name."""
    old = unused_disks(lab)["unused0"]
    lab.shell("pve3", "sleep 60; sleep 60; qm set 102 --scsi9 vmdata:10; qm set 102 --delete scsi9")
    migrate(lab, "pve3", "pve1", taken=old)
    migrate(lab, "pve1", "pve3", taken=unused_disks(lab)["unused1"])
    assert unused_disks(lab)["unused1"] == old
    return old


def migrate(lab, source, target, taken):
    """Migrate the VM while a leftover volume on the target has the name of one of its disks."""
    lab.shell(target, f"sleep 10; pvesm alloc vmdata 102 {taken.rpartition('/')[2]} 1G")
    lab.shell(source, f"qm migrate 102 {target} {LIVE}")
    lab.shell(target, f"pvesm free {taken}")


def assert_runs_first_os(lab, run):
    assert (run.exit_code, ready_members(lab)) == (0, ALL_MEMBERS), run.text
    assert lab.shell(NAME, "cat /srv/os").strip() == "first"


def test_undo_and_prune_follow_the_old_disk_to_its_new_name(lab, homelab):
    assert homelab("--replace", NAME).exit_code == 0
    users_disk = swap_names(lab)

    assert f"Only on {unused_disks(lab)['unused0']}: file /srv/os" in homelab("plan", "prune").out
    assert_runs_first_os(lab, homelab("undo", NAME, "--yes"))
    migrate(lab, "pve3", "pve1", taken=unused_disks(lab)["unused0"])
    run = homelab(*PRUNE_ALL)

    assert (run.exit_code, unused_disks(lab)) == (0, {"unused1": users_disk}), run.text


def test_neither_disk_is_touched_while_the_log_of_a_migration_cannot_be_read(lab, homelab, shared_clock):
    lab.reset("healthy", datastore="sqlite")
    lab.shell("pve3", "pvesm set vmdata --nodes pve1,pve3")
    assert homelab("--replace", NAME).exit_code == 0
    swap_names(lab)
    disks = unused_disks(lab)
    shared_clock.advance(2 * 86_400)
    assert homelab(KEEP_OLD_DISK_DAYS="1").exit_code == 0
    lab.fault("node-down", node="pve1")

    assert "task history is incomplete" in homelab("undo", NAME, "--yes").err
    assert "task history is incomplete" in homelab(*PRUNE_ALL).out

    assert unused_disks(lab) == disks


def test_only_old_disk_can_be_booted_while_the_old_host_is_off(lab, homelab):
    assert homelab("--replace", NAME).exit_code == 0
    lab.shell("pve3", f"qm migrate 102 pve1 {LIVE}")
    lab.fault("node-down", node="pve3")

    assert_runs_first_os(lab, homelab("undo", NAME, "--yes"))


def test_unfinished_rebuild_is_rolled_back_to_the_renamed_disk(lab, homelab):
    with killed("POST", ".*/102/status/start", after=True):
        homelab("--replace", NAME)
    users_disk = swap_names(lab)

    assert_runs_first_os(lab, homelab("undo", NAME, "--yes"))
    assert users_disk in unused_disks(lab).values()


def test_destroy_keeps_the_disk_of_the_user(lab, homelab):
    assert homelab("--replace", NAME).exit_code == 0
    users_disk = swap_names(lab)

    run = homelab("destroy", "--yes", "pve1")

    assert [*unused_disks(lab).values()] == [users_disk], run.text
    assert "scsi0" not in lab.snapshot()["vms"][102]["config"], run.text
