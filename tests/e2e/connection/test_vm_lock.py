"""While another client changes a VM, Proxmox times out on its lock. A busy host may not start the task at all."""

from support.scenarios.harness import over_api_and_ssh
from support.scenarios.world import NO_JOIN, ONLY_PVE3, nodes_with_running_vm

TIMEOUT = "can't lock file '/var/lock/qemu-server/lock-100.conf' - got timeout"
WRITES = {
    "resize": ("PUT", "/nodes/pve3/qemu/100/resize", "qm resize"),
    "config": ("PUT", "/nodes/pve3/qemu/100/config", "qm set"),
    "start": ("POST", "/nodes/pve3/qemu/100/status/start", "qm start"),
}


def hold_lock(lab, via, write, times):
    method, path, command = WRITES[write]
    if via == "ssh":
        lab.fault("on", do="error", command=command, times=times, text=f"trying to acquire lock...{TIMEOUT}")
    elif write == "start":
        lab.fault("on", do="task-error", method=method, path=path, times=times, text=TIMEOUT)
    else:
        lab.fault("on", do="error", method=method, path=path, times=times, text=TIMEOUT)


@over_api_and_ssh
def test_each_blocked_change_is_applied_once_the_lock_is_free(lab, homelab, via):
    for write in WRITES:
        hold_lock(lab, via, write, times=2)

    run = homelab("--via", via, **ONLY_PVE3, **NO_JOIN)

    assert run.exit_code == 0, run.text
    assert nodes_with_running_vm(lab) == ["pve3"]


@over_api_and_ssh
def test_lock_that_stays_is_reported(lab, homelab, via):
    hold_lock(lab, via, "resize", times=0)

    run = homelab("--via", via, **ONLY_PVE3, **NO_JOIN)

    assert run.exit_code == 1, run.text
    assert TIMEOUT in run.err
    assert "Another task is working on VM 100" in run.err


@over_api_and_ssh
def test_each_change_whose_task_did_not_start_is_sent_again(lab, homelab, via):
    for method, path, command in (WRITES["resize"], WRITES["start"]):
        request = {"command": command} if via == "ssh" else {"method": method, "path": path}
        lab.fault("on", do="error", times=2, text="got no worker upid - start worker failed", **request)

    run = homelab("--via", via, **ONLY_PVE3, **NO_JOIN)

    assert run.exit_code == 0, run.text
    assert nodes_with_running_vm(lab) == ["pve3"]
