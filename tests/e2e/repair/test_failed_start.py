"""A VM whose last start failed gets another start before it gets another OS."""

from support.scenarios.world import ALL_MEMBERS, ready_members


def test_vm_keeps_its_os_if_the_next_start_works_or_fails_on_the_host(lab, homelab):
    lab.reset("stopped")
    disk = lab.system_disk(102)

    for failure in ("an unknown cause", "hookscript error for 102 on pre-start: exit code 1", "an unknown cause"):
        lab.fault("task-fails", kind="qmstart", node="pve3", text=failure)
        failed = homelab(STOPPED_VM="start")
        assert (failed.exit_code, failure in failed.err) == (3, True), failed.text
        assert "swapping the OS disk" not in failed.steps
        lab.clear_faults()
    assert "first tries to start" in homelab("plan", STOPPED_VM="start").out
    run = homelab(STOPPED_VM="start")

    assert (run.exit_code, lab.system_disk(102), ready_members(lab)) == (0, disk, ALL_MEMBERS), run.text
    assert "Rebuilt" not in run.text
