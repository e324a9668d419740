"""A VM whose last start failed gets another start before it gets another OS."""

import pytest

from support.scenarios.world import ALL_MEMBERS, NAME, power_off, ready_members, vm_on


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


@pytest.mark.parametrize("is_stopped_on_purpose", [True, False])
def test_vm_that_cannot_start_without_an_edit_is_started_with_it_by_the_printed_command(
    lab, homelab, is_stopped_on_purpose
):
    edit = {"VM_MEMORY_3": "5G", "STOPPED_VM": "start"}
    lab.reset("healthy")
    disk = lab.system_disk(102)
    if is_stopped_on_purpose:
        assert homelab("stop", NAME).exit_code == 0
    else:
        power_off(lab, "pve3")
    lab.fault("bad-config", option="memory", value=vm_on(lab, "pve3")[1]["config"]["memory"], vmid=102)

    assert f"restart {NAME}" in homelab("--yes", **edit).text
    restart = homelab("restart", NAME, **edit)

    assert (restart.exit_code, lab.system_disk(102), ready_members(lab)) == (0, disk, ALL_MEMBERS), restart.text
    config = vm_on(lab, "pve3")[1]["config"]
    assert (config["memory"], "homelab-keep" in config["tags"]) == ("5120", False)
