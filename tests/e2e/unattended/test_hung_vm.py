"""Scheduled runs restart a VM that hangs while Proxmox shows it as running."""

import pytest

from support.scenarios.long_waits import with_sparse_polling
from support.scenarios.world import NAME, ONLY_PVE3, all_ready, hang, until_not_ready, uuids


@pytest.fixture
def run_later(homelab, shared_clock):
    def run(minutes, *args, **settings):
        shared_clock.advance(60 * minutes)
        return homelab("--cron", *args, **settings)

    return run


@with_sparse_polling
def test_only_server_is_restarted_after_twenty_minutes_and_once_a_day(lab, homelab, receiver, run_later):
    lab.reset("self-founded", servers=1)
    run_later(0)
    systems = uuids(lab)
    hang(lab, "pve1")

    assert [run_later(10).exit_code, run_later(10).exit_code] == [3, 3]
    for name in ("plan", "status"):
        shown = homelab(name)
        assert "the server k3s-vm-pve1 is not responding" in shown.text
        assert "restart k3s-vm-pve1" in shown.text
    repair = run_later(10, NOTIFY_URL=receiver.url)

    assert (repair.exit_code, all_ready(lab), uuids(lab)) == (0, True, systems), repair.text
    assert "k3s-vm-pve1 was restarted" in receiver.taken()[0].text

    hang(lab, "pve1")
    assert "already restarted" in run_later(30).text
    assert run_later(30).exit_code == 3


@with_sparse_polling
def test_wait_begins_again_after_a_boot_and_a_failed_restart_leads_to_no_rebuild(lab, run_later):
    lab.reset("healthy")
    run_later(0, **ONLY_PVE3)
    systems = uuids(lab)
    for _ in range(2):
        hang(lab)
        until_not_ready(lab, NAME)
        assert "was restarted" not in run_later(30, **ONLY_PVE3).text
    lab.fault("broken-system", vm=NAME)

    failed = run_later(30, "--via", "ssh", **ONLY_PVE3)

    assert "could not be repaired by a restart" in failed.err
    assert "already restarted" in run_later(30, **ONLY_PVE3).text
    assert uuids(lab) == systems


def test_second_hung_vm_prevents_the_restart_even_if_the_run_leaves_it_out(lab, run_later):
    lab.reset("healthy")
    run_later(0)
    hang(lab, "pve2")
    hang(lab)
    until_not_ready(lab, NAME)

    first, second = (run_later(30, "--node", "pve3") for _ in range(2))

    assert "no response from k3s-vm-pve2 either" in first.text
    assert second.exit_code == 3
