"""Scheduled runs restart a VM that hangs while Proxmox shows it as running."""

import pytest

from support.scenarios.long_waits import with_sparse_polling
from support.scenarios.world import NAME, ONLY_PVE3, all_ready, before, hang, until_not_ready, uuids

READ_BOOT_ID = "cat /proc/sys/kernel/random/boot_id"


@pytest.fixture
def run_later(homelab, shared_clock):
    def run(minutes, *args, **settings):
        shared_clock.advance(60 * minutes)
        return homelab("--cron", *args, **settings)

    return run


@with_sparse_polling
def test_dead_vm_is_restarted_by_the_run_that_finds_it(lab, shared_clock, run_later):
    lab.reset("healthy")
    run_later(60, **ONLY_PVE3)
    systems = uuids(lab)
    lab.fault("panic", machine=NAME)
    until_not_ready(lab, NAME)
    found_at = shared_clock.now()
    shutdowns = []
    before(lab, lambda arrival: arrival.path.endswith("/shutdown"), lambda: shutdowns.append(shared_clock.now()))

    repair = run_later(0, **ONLY_PVE3)

    assert (repair.exit_code, all_ready(lab), uuids(lab)) == (0, True, systems), repair.text
    assert ("is now healthy" in repair.text, "is healthy, skipping" in repair.text) == (True, False)
    assert shutdowns[0] - found_at >= 119  # Proxmox rounds the uptime down
    assert [write.params["timeout"] for write in lab.requests if write.path.endswith("/shutdown")] == ["15"]


@with_sparse_polling
def test_vm_is_never_restarted_while_its_storage_blocks_qemu(lab, run_later):
    lab.reset("healthy")
    run_later(60, **ONLY_PVE3)
    boot_id = lab.shell(NAME, READ_BOOT_ID)
    lab.fault("blocked-qemu", machine=NAME)
    until_not_ready(lab, NAME)

    first, second = run_later(0, **ONLY_PVE3), run_later(30, **ONLY_PVE3)
    lab.clear_faults()
    lab.wait_until(lambda: all_ready(lab))

    assert (first.exit_code, second.exit_code, lab.shell(NAME, READ_BOOT_ID)) == (3, 3, boot_id), second.text
    assert "QEMU itself does not respond" in first.text


@with_sparse_polling
def test_only_server_that_is_not_dead_is_restarted_after_ten_minutes_and_at_most_once_an_hour(
    lab, homelab, receiver, run_later
):
    lab.reset("self-founded", servers=1)
    run_later(0)
    systems = uuids(lab)
    hang(lab, "pve1", is_busy=True)

    first = run_later(10)
    assert [first.exit_code, run_later(1).exit_code] == [3, 3]
    assert (first.err.count("error:"), first.text.count("To restart the VM"), "1 failed" in first.out) == (1, 1, True)
    assert "address is unknown" not in first.text
    for name in ("plan", "status"):
        shown = homelab(name)
        assert "the server k3s-vm-pve1 is not responding" in shown.text
        assert "restart k3s-vm-pve1" in shown.text
    repair = run_later(10, NOTIFY_URL=receiver.url)

    assert (repair.exit_code, all_ready(lab), uuids(lab)) == (0, True, systems), repair.text
    message = receiver.taken()[0]
    assert message.title.endswith("k3s-vm-pve1 stopped responding and was restarted: update")
    assert message.text.splitlines()[-1] == "It is Ready again."

    hang(lab, "pve1")
    assert "already restarted" in run_later(30).text
    assert run_later(15).exit_code == 3
    again = run_later(15, NOTIFY_URL=receiver.url)

    assert (again.exit_code, all_ready(lab)) == (0, True), again.text
    (alert,) = receiver.taken()
    assert alert.title.endswith("k3s-vm-pve1 keeps hanging: needs attention")
    assert "ssh k3s-vm-pve1 'sudo journalctl -b -1 -n 50'" in alert.text
    assert [homelab(name).exit_code for name in ("status", "plan")] == [0, 0]


@with_sparse_polling
def test_hang_is_no_alert_while_its_restart_is_pending_but_is_one_if_that_is_held_back(lab, receiver, run_later):
    def run(minutes):
        urls = {"NOTIFY_URL": f"{receiver.url}/notify", "PING_URL": f"{receiver.url}/ping"}
        run_later(minutes, "--every", "2", BACKUP_DIR="off", **urls)
        return [(message.path, message.priority) for message in receiver.taken()]

    lab.reset("self-founded", servers=1)
    run(0)
    hang(lab, "pve1", is_busy=True)

    booting, hung = run(1), run(2)
    lab.fault("task-runs", node="pve1", kind="vncproxy", vmid=100)

    assert booting == hung == [("/ping/0", "")]
    assert run(2) == [("/ping/3", ""), ("/notify", "high")]


@with_sparse_polling
def test_wait_begins_again_after_a_boot_and_a_failed_restart_leads_to_no_rebuild(lab, run_later):
    lab.reset("healthy")
    run_later(0, **ONLY_PVE3)
    systems = uuids(lab)
    for _ in range(2):
        hang(lab, is_busy=True)
        until_not_ready(lab, NAME)
        assert "was restarted" not in run_later(30, **ONLY_PVE3).text
    lab.fault("broken-system", vm=NAME)

    failed = run_later(30, "--via", "ssh", **ONLY_PVE3)

    assert "could not be repaired by a restart" in failed.err
    assert (f"rebuild {NAME}" in failed.err, f"restart {NAME}" in failed.err) == (True, False), failed.err
    assert run_later(40, **ONLY_PVE3).exit_code == 3
    assert uuids(lab) == systems


def test_second_hung_vm_delays_the_restart_even_if_the_run_leaves_it_out(lab, run_later):
    lab.reset("healthy")
    run_later(0)
    hang(lab, "pve2")
    hang(lab)
    until_not_ready(lab, NAME)

    first, second, third = (run_later(minutes, "--node", "pve3") for minutes in (30, 20, 10))

    assert "no response from k3s-vm-pve2 either" in first.text
    assert (second.exit_code, third.exit_code) == (3, 0)


def test_vm_that_hangs_while_booting_is_waited_for_once_and_its_stale_lock_is_named(lab, homelab, shared_clock):
    lab.reset("healthy")
    hang(lab)
    until_not_ready(lab, NAME)
    lab.shell("pve3", "qm set 102 --lock backup")
    started_at = shared_clock.now()

    run = homelab(**ONLY_PVE3)

    assert shared_clock.now() - started_at <= 180
    assert ("qm unlock 102" in run.text, ".env rebuild " in run.text) == (True, False), run.text


def test_node_that_recovers_by_itself_during_a_run_is_reported_as_ready(lab, homelab):
    def recover():
        lab.clear_faults()
        lab.wait_until(lambda: all_ready(lab))

    lab.reset("healthy", datastore="sqlite", without="pve1+pve2")
    lab.fault("blocked-disks", machine=NAME)
    until_not_ready(lab, NAME)
    before(lab, lambda arrival: arrival.machine == NAME, recover)

    run = homelab(**ONLY_PVE3)

    assert (run.exit_code, f"{NAME} has become Ready" in run.text) == (0, True), run.text


@pytest.fixture
def frozen(lab, run_later, monkeypatch):
    monkeypatch.setattr("homelab.guest.access.login.SUDO_TIMEOUT_S", 0.5)  # this timeout is in real time
    lab.reset("healthy")
    run_later(0, **ONLY_PVE3)
    lab.fault("frozen", machine=NAME)


@pytest.mark.usefixtures("frozen")
def test_frozen_vm_is_thawed_without_a_restart_despite_a_stale_lock(lab, run_later):
    lab.shell("pve3", "qm set 102 --lock backup")

    still_ready = run_later(0, **ONLY_PVE3)
    early = run_later(5, **ONLY_PVE3)
    repair = run_later(5, "--via", "ssh", **ONLY_PVE3)

    assert (still_ready.exit_code, "qm unlock 102" in still_ready.text) == (0, True), still_ready.text
    assert "thaw" not in still_ready.out
    assert (early.exit_code, "qm guest cmd 102 fsfreeze-thaw" in early.text) == (3, True), early.text
    assert (repair.exit_code, all_ready(lab), "was thawed" in repair.text) == (0, True, True), repair.text
    assert "not Ready" not in repair.text
    assert lab.shell("pve3", "qm guest cmd 102 fsfreeze-status").strip() == "thawed"


@with_sparse_polling
@pytest.mark.usefixtures("frozen")
def test_frozen_vm_that_allows_no_login_is_named_and_then_thawed(lab, run_later):
    lab.fault("guest-ssh", machine=NAME)

    early = run_later(5, **ONLY_PVE3)
    repair = run_later(10, **ONLY_PVE3)

    assert (early.exit_code, "qm guest cmd 102 fsfreeze-thaw" in early.text) == (3, True), early.text
    assert (repair.exit_code, all_ready(lab), "was thawed" in repair.text) == (0, True, True), repair.text


@with_sparse_polling
@pytest.mark.usefixtures("frozen")
def test_frozen_vm_that_cannot_be_thawed_is_restarted(lab, run_later):
    disk = lab.system_disk(102)
    lab.fault("on", do="error", path="/nodes/*/qemu/*/agent/fsfreeze-thaw")
    waiting = run_later(5, "--every", "10", **ONLY_PVE3)

    repair = run_later(10, **ONLY_PVE3)

    assert (waiting.exit_code, "error" in waiting.text) == (3, False), "a VM that is about to be thawed is no news"
    assert (repair.exit_code, all_ready(lab), lab.system_disk(102)) == (0, True, disk), repair.text
    assert "was restarted" in repair.text
