"""homelab stops the pods of a VM before a shutdown or a restart, which would otherwise wait 90 s for them."""

from __future__ import annotations

import re
from collections.abc import Callable
from datetime import datetime

import pytest

from pvelab.lab import Lab
from support.clock import SteppingClock
from support.scenarios.harness import Homelab
from support.scenarios.interruptions import killed, killed_at_command
from support.scenarios.world import (
    ALL_MEMBERS,
    NAME,
    ONLY_PVE3,
    before,
    ready_members,
    system_disk,
    until_not_ready,
    vm_on,
)

WAIT_FOR_PODS_S = 90


def seconds_without_k3s(lab: Lab, clock: SteppingClock, name: str) -> Callable[[], float]:
    """Start measuring the time from the first request that stops k3s on this node until it is up again."""
    stopped: list[float] = []
    before(lab, r".*(systemctl stop k3s\S*|systemctl reboot|/status/shutdown)", lambda: stopped.append(clock.now()))

    def seconds() -> float:
        log = lab.shell(name, f"journalctl -u k3s -u k3s-agent --since @{int(stopped[0])} -o cat")
        up = re.findall(r'time="(\S+)" .* is up and running', log)[0]
        return datetime.fromisoformat(up).timestamp() - stopped[0]

    return seconds


def with_update_of_kernel(lab: Lab) -> None:
    """Customize the VM on pve3, so that `renew` updates and restarts it."""
    lab.shell(NAME, "apt-get -y install jq; touch /run/reboot-required")
    lab.fault("image-renewed", days=30)


def test_member_that_is_rebuilt_does_not_wait_for_its_pods(
    lab: Lab, homelab: Homelab, shared_clock: SteppingClock
) -> None:
    lab.reset("healthy")
    away_s = seconds_without_k3s(lab, shared_clock, "k3s-vm-pve1")

    run = homelab("renew", "pve1")

    assert (run.exit_code, ready_members(lab)) == (0, ALL_MEMBERS), run.text
    assert away_s() < WAIT_FOR_PODS_S


def test_member_that_restarts_for_its_updates_does_not_wait_for_its_pods(
    lab: Lab, homelab: Homelab, shared_clock: SteppingClock
) -> None:
    lab.reset("healthy")
    with_update_of_kernel(lab)
    away_s = seconds_without_k3s(lab, shared_clock, NAME)

    run = homelab("renew", **ONLY_PVE3)

    assert (run.exit_code, "was updated and restarted" in run.out) == (0, True), run.text
    assert away_s() < WAIT_FOR_PODS_S


def test_member_is_not_restarted_for_its_updates_while_k3s_does_not_respond(lab: Lab, homelab: Homelab) -> None:
    lab.reset("healthy")
    with_update_of_kernel(lab)
    boot_id = lab.shell(NAME, "cat /proc/sys/kernel/random/boot_id")
    servers = ("k3s-server", "k3s-vm-pve1", "k3s-vm-pve2")
    before(lab, ".*--force-confold.*", lambda: [lab.shell(server, "systemctl stop k3s") for server in servers])

    run = homelab("renew", **ONLY_PVE3)

    assert (run.exit_code, lab.shell(NAME, "cat /proc/sys/kernel/random/boot_id")) == (3, boot_id), run.text


def test_member_that_restarts_to_see_its_data_disk_does_not_wait_for_its_pods(
    lab: Lab, homelab: Homelab, shared_clock: SteppingClock
) -> None:
    lab.reset("healthy", disks=1)
    lab.fault("no-disk-hotplug")
    away_s = seconds_without_k3s(lab, shared_clock, NAME)

    run = homelab("data-disk", NAME)

    assert run.exit_code == 0, run.text
    assert away_s() < WAIT_FOR_PODS_S


def test_pods_that_were_not_evicted_can_stop_gracefully_before_being_killed(lab: Lab, homelab: Homelab) -> None:
    lab.reset("self-founded", servers=1)
    logged: list[str] = []
    before(lab, r".*k3s-killall\.sh", lambda: logged.append(lab.shell("k3s-vm-pve1", "journalctl -u kubepods.slice")))

    run = homelab("renew", "pve1")

    assert run.exit_code == 0, run.text
    assert "Removed slice" in logged[0]


def test_member_without_ssh_access_is_still_shut_down(lab: Lab, homelab: Homelab) -> None:
    lab.reset("healthy")
    old = system_disk(vm_on(lab, "pve3")[1])
    lab.shell(NAME, "chmod 666 /home/ubuntu/.ssh/authorized_keys")  # sshd then ignores it

    run = homelab("--replace", NAME)

    assert (run.exit_code, ready_members(lab)) == (0, ALL_MEMBERS), run.text
    assert system_disk(vm_on(lab, "pve3")[1]) != old


@pytest.mark.parametrize("disks", [1, 2])
def test_scheduled_run_starts_k3s_that_a_killed_run_had_stopped(lab: Lab, homelab: Homelab, disks: int) -> None:
    lab.reset("healthy", disks=disks)
    with_update_of_kernel(lab)
    with killed_at_command("systemctl reboot"):
        homelab("renew", **ONLY_PVE3)
    until_not_ready(lab, NAME)

    run = homelab("--cron", BACKUP_DIR="off")

    assert (run.exit_code, ready_members(lab)) == (0, ALL_MEMBERS), run.text


def test_renewal_that_was_killed_at_its_reboot_is_finished_by_the_same_command(lab: Lab, homelab: Homelab) -> None:
    lab.reset("healthy")
    with_update_of_kernel(lab)
    with killed_at_command("systemctl reboot"):
        homelab("renew", **ONLY_PVE3)

    run = homelab("renew", **ONLY_PVE3)

    assert (run.exit_code, "was updated and restarted" in run.out) == (0, True), run.text
    assert "unschedulable" not in lab.shell("k3s-vm-pve1", "k3s kubectl get nodes -o json")


def test_vm_is_only_started_after_a_kill_during_the_restart_for_its_data_disk(lab: Lab, homelab: Homelab) -> None:
    lab.reset("healthy", disks=1)
    lab.fault("no-disk-hotplug")
    old = system_disk(vm_on(lab, "pve3")[1])
    with killed("POST", "/nodes/pve3/qemu/102/status/start"):
        homelab("data-disk", NAME)
    until_not_ready(lab, NAME)

    run = homelab()

    assert (run.exit_code, ready_members(lab)) == (0, ALL_MEMBERS), run.text
    assert system_disk(vm_on(lab, "pve3")[1]) == old


def test_only_server_starts_its_k3s_again_automatically_after_a_killed_run(lab: Lab, homelab: Homelab) -> None:
    lab.reset("self-founded", servers=1)
    with killed("POST", r"/nodes/pve1/qemu/\d+/status/shutdown"):
        homelab("renew", "pve1")

    def state() -> str:
        return lab.shell("k3s-vm-pve1", "systemctl is-active k3s || true").strip()

    assert state() == "inactive"
    lab.wait_until(lambda: state() == "active", timeout_s=450)
