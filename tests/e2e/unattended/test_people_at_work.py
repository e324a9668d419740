"""Scheduled runs leave a VM alone while someone works on it. unit/planning/schedule/test_signs.py has the table."""

import re

import pytest

from support.scenarios.long_waits import with_sparse_polling
from support.scenarios.world import (
    NAME,
    ONLY_PVE3,
    all_ready,
    before,
    hang,
    k3s,
    ready_members,
    until_not_ready,
    uuids,
    when,
)

RENEW = {"RENEW_AFTER_DAYS": "1", "RENEW_WINDOW": "00:00-24:00"}
FIRST = "k3s-vm-pve1"
SECOND = "k3s-vm-pve2"
BOOT_ID = "cat /proc/sys/kernel/random/boot_id"


@pytest.fixture
def run_later(homelab, shared_clock):
    def run(minutes, **settings):
        shared_clock.advance(60 * minutes)
        return homelab("--cron", "--every", "5", BACKUP_DIR="off", **settings)

    return run


@with_sparse_polling
def test_hung_vm_is_not_reset_under_an_open_console(lab, run_later):
    lab.reset("healthy")
    run_later(0, **ONLY_PVE3)
    hang(lab)
    lab.fault("task-runs", node="pve3", kind="vncproxy", vmid=102)
    count = len(lab.writes)

    runs = [run_later(minutes, **ONLY_PVE3) for minutes in (5, 10)]
    lab.clear_faults()
    lab.fault("task-runs", node="pve1", kind="vncproxy", vmid=102)  # opened in another host's web interface
    run_later(5, **ONLY_PVE3)

    assert [write.what for write in lab.writes[count:] if re.search("stop|shutdown|reset", write.what)] == []
    assert runs[0].text == ""
    assert "root@pam has had its console open since" in runs[1].text
    lab.clear_faults()
    assert (run_later(5, **ONLY_PVE3).exit_code, all_ready(lab)) == (0, True)


@with_sparse_polling
def test_silent_vm_that_is_still_ready_is_reported_only_if_that_lasts(lab, run_later):
    lab.reset("healthy")
    run_later(0, **ONLY_PVE3)
    lab.fault("agent-missing", vm=NAME)
    lab.fault("guest-ssh", machine=NAME)

    first, next_day = (run_later(minutes, **ONLY_PVE3) for minutes in (5, 25 * 60))

    assert (first.exit_code, first.text) == (0, "")
    assert "running but not responding" in next_day.text


def test_k3s_that_has_failed_while_it_was_stopped_stays_stopped(lab, run_later):
    lab.reset("healthy")
    lab.fault("k3s-fails-to-stop", machine=NAME)
    lab.shell(NAME, "systemctl stop k3s-agent")
    until_not_ready(lab, NAME)

    run_later(0, **ONLY_PVE3)
    run = run_later(5, **ONLY_PVE3)

    assert lab.shell(NAME, "systemctl is-active k3s-agent || true") == "failed\n", run.text
    assert "k3s-agent is stopped in the VM" in run.text


def test_renewal_passes_over_a_drained_node_and_one_with_k3s_disabled(lab, run_later):
    lab.reset("self-founded", servers=1)
    lab.shell(FIRST, f"k3s kubectl drain {SECOND} --ignore-daemonsets")
    lab.shell(NAME, "systemctl disable k3s-agent")
    systems = uuids(lab)
    lab.fault("image-renewed")

    run = run_later(5, **RENEW)

    assert run.exit_code == 0, run.text
    assert [vmid for vmid, system in uuids(lab).items() if system != systems[vmid]] == [100]
    assert "k3s-agent is disabled in the VM" in run.text


def test_renewal_takes_no_server_down_while_kured_reboots_another(lab, run_later):
    lab.reset("self-founded", servers=3)
    systems = uuids(lab)
    lab.fault("image-renewed")
    lab.shell(FIRST, f"k3s kubectl cordon {FIRST}")
    lost = []
    when(lab, lambda: not lab.vitals().has_quorum, lambda: lost.append(sorted(lab.vitals().live_voters)))
    lab.later(30, lambda: lab.shell(FIRST, "systemctl reboot"))

    run = run_later(0, **RENEW)
    lab.shell("pve1", "sleep 120")

    assert (run.exit_code, lost, uuids(lab)) == (0, [], systems), run.text


def test_renewal_gives_way_to_a_cordon_that_appears_during_its_drain(lab, run_later):
    lab.reset("self-founded", servers=3)
    systems = uuids(lab)
    lab.fault("image-renewed")
    before(lab, ".*kubectl drain.*", lambda: lab.shell(FIRST, f"k3s kubectl cordon {FIRST}"))

    run = run_later(0, **RENEW)

    assert (uuids(lab), all_ready(lab)) == (systems, True), run.text
    assert f"the server {FIRST} is cordoned" in run.text
    assert lab.shell(FIRST, "k3s kubectl get nodes").count("SchedulingDisabled") == 1


def test_reboot_for_updates_waits_if_the_node_was_cordoned_meanwhile(lab, run_later):
    lab.reset("healthy")
    lab.shell(NAME, "echo mine > /etc/mine.conf; touch /run/reboot-required")
    boot = lab.shell(NAME, BOOT_ID)
    lab.fault("image-renewed")
    before(lab, ".*--force-confold.*", lambda: lab.shell("k3s-server", f"kubectl cordon {NAME}"))

    run = run_later(0, **RENEW, **ONLY_PVE3)

    assert (run.exit_code, lab.shell(NAME, BOOT_ID)) == (0, boot), run.text
    assert "was updated, but not restarted yet" in run.text


def test_retired_server_is_not_joined_again_and_is_reported_once(lab, homelab, run_later):
    lab.reset("self-founded", servers=3)
    lab.shell(FIRST, f"k3s kubectl drain {NAME} --ignore-daemonsets")
    lab.shell(NAME, "systemctl disable --now k3s")
    lab.shell(FIRST, f"k3s kubectl delete node {NAME}")

    early, first, *later = (run_later(minutes) for minutes in (2, 5, 5, 25 * 60))

    assert NAME not in k3s(lab)["nodes"]
    assert "k3s is stopped in the VM" in first.text
    assert [run.text for run in (early, *later) if "k3s is stopped" in run.text] == []
    assert (homelab().exit_code, NAME in ready_members(lab)) == (0, True)


def test_data_disk_that_the_owner_has_unmounted_stays_unmounted(lab, run_later):
    lab.reset("healthy")
    lab.shell(NAME, "systemctl stop k3s-agent; k3s-killall.sh; umount /var/lib/longhorn")
    until_not_ready(lab, NAME)
    mounts = lab.shell(NAME, "findmnt -rno TARGET,UUID")

    run = run_later(0, **ONLY_PVE3)

    assert (run.exit_code, lab.shell(NAME, "findmnt -rno TARGET,UUID")) == (3, mounts), run.text


def test_server_that_homelab_disabled_after_a_failed_join_is_joined_later(lab, homelab, run_later):
    lab.reset("self-founded", servers=3)
    lab.shell(NAME, "systemctl stop k3s")
    lab.shell(FIRST, f"k3s kubectl delete node {NAME}")
    lab.fault("on", do="error", command="*systemctl restart*")
    assert homelab().exit_code == 3
    assert lab.shell(NAME, "systemctl is-enabled k3s || true") == "disabled\n"
    lab.clear_faults()

    run = run_later(5)

    assert (run.exit_code, all_ready(lab), NAME in ready_members(lab)) == (0, True, True), run.text


def test_changes_and_packages_wait_for_a_running_task(lab, run_later):
    lab.reset("healthy")
    lab.shell(NAME, "systemctl stop qemu-guest-agent")
    lab.fault("task-runs", node="pve3", kind="qmmove", vmid=102)
    settings = {**ONLY_PVE3, "K3S_LABELS_3": "tier=fast"}
    count = len(lab.requests)

    run = run_later(0, **settings)

    work = [one.what for one in lab.requests[count:] if re.search("apt-get|kubectl label", one.what)]
    assert (run.exit_code, work) == (0, []), run.text
    lab.clear_faults()
    assert "tier=fast" in run_later(5, **settings).text


def test_vm_with_k3s_disabled_is_not_rebuilt_for_never_becoming_ready(lab, homelab):
    lab.reset("healthy")
    systems = uuids(lab)
    lab.shell(NAME, "systemctl disable --now k3s-agent")

    for _ in range(2):
        lab.power_off(102)
        run = homelab("--cron", BACKUP_DIR="off", **ONLY_PVE3)

    assert uuids(lab) == systems, run.text
    lab.shell(NAME, re.search(r"ssh \S+ '(.*)'", run.text)[1])
    lab.wait_until(lambda: all_ready(lab))
