"""A VM whose last start failed gets another start before it gets another OS."""

import pytest

from support.scenarios.world import ALL_MEMBERS, NAME, ONLY_PVE3, power_off, ready_members, vm_on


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


@pytest.mark.parametrize(
    ("is_stopped_on_purpose", "words"),
    [(True, ["restart", NAME]), (False, ["restart", NAME]), (True, ["start", NAME]), (False, ["--yes"])],
)
def test_vm_that_cannot_start_without_an_edit_is_started_with_it(lab, homelab, is_stopped_on_purpose, words):
    edit = {"VM_MEMORY_3": "5G", "STOPPED_VM": "start"}
    lab.reset("healthy")
    disk = lab.system_disk(102)
    is_recorded = "restart" not in words  # without a record of the old value, only `restart` applies the new one
    if is_recorded:
        assert homelab().exit_code == 0
    if is_stopped_on_purpose:
        assert homelab("stop", NAME).exit_code == 0
    else:
        power_off(lab, "pve3")
    lab.fault("bad-config", option="memory", value=vm_on(lab, "pve3")[1]["config"]["memory"], vmid=102)

    if not is_recorded:
        assert f"restart {NAME}" in homelab("--yes", **edit).text
    if not (is_recorded or is_stopped_on_purpose):  # that run has failed to start it
        status = homelab("status", **edit).text
        assert (f"restart {NAME}" in status, "To rebuild" in status) == (True, False), status
    run = homelab(*words, **edit)

    assert (run.exit_code, lab.system_disk(102), ready_members(lab)) == (0, disk, ALL_MEMBERS), run.text
    config = vm_on(lab, "pve3")[1]["config"]
    assert (config["memory"], "homelab-keep" in config["tags"]) == ("5120", False)


def test_start_takes_back_an_edit_that_does_not_help(lab, homelab):
    lab.reset("healthy")
    assert homelab(**ONLY_PVE3).exit_code == 0
    power_off(lab, "pve3")
    before = vm_on(lab, "pve3")[1]["config"]
    lab.fault("bad-config", option="cores", value=before["cores"], vmid=102)

    start = homelab("start", NAME, VM_MEMORY_3="5G", **ONLY_PVE3)

    assert (start.exit_code, "with its new settings" in start.text) == (1, True), start.text
    assert vm_on(lab, "pve3")[1]["config"]["memory"] == before["memory"]


def test_servers_that_all_need_an_edit_are_started_with_it_and_return_to_service(lab, homelab):
    lab.reset("self-founded")
    assert homelab().exit_code == 0
    assert homelab("stop", "k3s-vm-pve1").exit_code == 0  # this cordons it
    assert homelab("stop", "--all", "--yes").exit_code == 0
    for host in ("pve1", "pve2", "pve3"):
        vmid, vm = vm_on(lab, host)
        lab.fault("bad-config", option="memory", value=vm["config"]["memory"], vmid=vmid)
    edits = {f"VM_MEMORY_{number}": "3G" for number in (1, 2, 3)}

    start = homelab("start", "--all", **edits)

    assert (start.exit_code, len(ready_members(lab))) == (0, 3), start.text
    assert "SchedulingDisabled" not in lab.shell(NAME, "kubectl get nodes")
    assert homelab("status", **edits).exit_code == 0
