"""`homelab rebuild NAME`."""

from support.scenarios.world import ready_members, system_disk, vm_on

NAME = "k3s-vm-pve2"


def os_disks(lab):
    return [system_disk(vm_on(lab, node)[1]) for node in ("pve1", "pve2", "pve3")]


def test_rebuild_shows_the_loss_and_asks_and_then_touches_only_the_named_vm(lab, homelab):
    lab.reset("self-founded", servers=1)
    lab.shell(NAME, "sudo touch /etc/my.conf")
    lab.shell("pve3", "qm stop 102")
    before = os_disks(lab)

    planned = homelab("plan", "rebuild", NAME)
    declined = homelab.at_terminal("\n", "rebuild", NAME)

    assert (planned.exit_code, declined.exit_code, os_disks(lab)) == (0, 1, before), declined.text
    assert all("Not kept: file /etc/my.conf" in run.out for run in (planned, declined)), declined.text
    assert f"Rebuild {NAME}? [y/N]" in declined.err

    run = homelab.at_terminal("y\n", "rebuild", "101")

    assert run.exit_code == 0, run.text
    assert [old == new for old, new in zip(before, os_disks(lab), strict=True)] == [True, False, True]
    assert ready_members(lab) == {"k3s-vm-pve1", NAME}
