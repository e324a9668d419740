"""`prune` deletes old OS disks, and keeps those that may hold the only copy of something."""

from support.scenarios.old_disks import unused_disks

NAME = "k3s-vm-pve3"


def test_prune_asks_first_and_keeps_an_only_copy_until_data_loss_is_allowed(lab, homelab):
    lab.reset("healthy")
    assert "There are no old OS disks." in homelab("prune").out
    lab.shell(NAME, "mkdir -p /srv; echo precious > /srv/notes")
    assert homelab("--replace", NAME).exit_code == 0
    (only_copy,) = unused_disks(lab).values()
    assert homelab("--replace", NAME).exit_code == 0
    both = unused_disks(lab)

    planned = homelab("plan", "prune")
    assert f"Only on {only_copy}: file /srv/notes" in planned.out
    assert f"will boot the older OS on {only_copy}" in planned.out
    assert homelab("prune").exit_code == 2
    assert "Delete 1 old OS disk?" in homelab.at_terminal("n\n", "prune").text
    assert homelab("prune", "pve1", "--yes").exit_code == 0
    assert unused_disks(lab) == both

    run = homelab("prune", "--yes")
    assert (run.exit_code, [*unused_disks(lab).values()]) == (0, [only_copy]), run.text
    assert f"prune {NAME} --allow-data-loss" in run.out

    run = homelab("prune", NAME, "--allow-data-loss", "--yes", "--via", "ssh")
    assert (run.exit_code, unused_disks(lab)) == (0, {}), run.text
    assert "will no longer be possible" in run.out
    assert "0 changed" in homelab().out


def test_disk_that_is_protected_shared_or_another_one_is_kept_even_if_data_loss_is_allowed(lab, homelab):
    lab.reset("stopped")
    assert homelab().exit_code == 0
    disks = unused_disks(lab)
    replace = "qm set 102 --delete unused0; qm set 102 --scsi9 vmdata:1; qm set 102 --delete scsi9"

    for change, reason in (
        ("qm set 102 --protection 1", "is protected"),
        (f"qm set 102 --protection 0; qm create 900 --name other --scsi1 {disks['unused0']}", "on pve3 uses it"),
        (f"qm destroy 900; {replace}", "another disk has that name now"),
    ):
        lab.shell("pve3", change)
        run = homelab("prune", "--allow-data-loss", "--yes")
        assert (run.exit_code, reason in run.out, unused_disks(lab)) == (0, True, disks), run.text

    assert "another disk has that name now" in homelab("undo", NAME, "--yes").err
    assert "it has the additional disk unused0" in homelab("delete-vm", NAME, "--yes").err
