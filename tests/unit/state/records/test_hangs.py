"""What earlier runs know about a VM's guest agent, its restarts and its hangs."""

from pathlib import Path

import pytest

from homelab.model import Verdict
from homelab.state import vm_notes
from homelab.state.journal import Journal
from homelab.state.records import hangs, missing_packages
from support.clock import SteppingClock
from unit.builders import node_facts, vm

SET_UP = {"agent": "1", "tags": "homelab", "boot": "order=scsi0", "scsi0": "local-zfs:vm-107-disk-0"}


@pytest.mark.parametrize(
    ("later_values", "missing", "has_agent"),
    [
        pytest.param({}, {}, True, id="set up by a run on any machine"),
        pytest.param({"scsi0": "local-zfs:vm-107-disk-2"}, {}, False, id="another OS"),
        pytest.param({"agent": "0"}, {}, False, id="disabled in Proxmox"),
        pytest.param({"tags": ""}, {}, False, id="not homelab's"),
        pytest.param({}, {"qemu-guest-agent": "no mirror"}, False, id="known to be missing"),
    ],
)
def test_notes_show_the_guest_agent_to_a_machine_that_has_never_seen_it(later_values, missing, has_agent):
    journal = Journal(Path("no-journal.jsonl"), SteppingClock(), is_read_only=True)
    notes = vm_notes.render_notes(vm_notes.read(vm(SET_UP).config).with_hourly_job())
    found = vm({**SET_UP, "description": notes, **later_values})
    if missing:
        missing_packages.record_failure(journal, found, missing, is_renewal=False)

    assert hangs.read_history(journal, found).has_agent is has_agent


@pytest.mark.parametrize(("uptime_s", "since_restart_s"), [(3_590, 3_600), (86_400, None)], ids=["done", "interrupted"])
def test_restart_counts_only_if_the_vm_has_booted_since(uptime_s, since_restart_s):
    clock = SteppingClock()
    journal = Journal(Path("no-journal.jsonl"), clock, is_read_only=True)
    hangs.record_restart(journal, vm())
    clock.advance(3_600)

    assert hangs.read_history(journal, vm(uptime_s=uptime_s)).since_restart_s == since_restart_s


def test_notes_of_1_18_show_the_guest_agent_before_the_job_is_updated():
    journal = Journal(Path("no-journal.jsonl"), SteppingClock(), is_read_only=True)
    found = vm({**SET_UP, "description": f"homelab: hourly job 4 installed on {SET_UP['scsi0']}"})

    assert hangs.read_history(journal, found).has_agent


@pytest.mark.parametrize(
    ("hours_after_each_cure", "count"),
    [([], 0), ([1], 0), ([3, 0], 2), ([23, 23], 2), ([3, 23.5], 0), ([25, 0], 0), ([20, 3, 3, 0], 3)],
)
def test_vm_keeps_hanging_from_its_second_restart_in_a_day_until_a_day_without_one(hours_after_each_cure, count):
    clock = SteppingClock()
    journal = Journal(Path("no-journal.jsonl"), clock, is_read_only=True)
    node = node_facts(Verdict.JOINING, vm(), is_starved=True)
    for hours in hours_after_each_cure:
        hangs.record_cure(journal, node)
        clock.advance(hours * 3600)

    assert hangs.find_repeated_hangs(journal, node) == ((count, True) if count else None)


@pytest.mark.parametrize(("uptime_s", "is_left_out"), [(86_400, True), (600, False)], ids=["same boot", "later boot"])
def test_reset_of_etcd_counts_only_for_the_boot_in_which_it_was_seen(uptime_s, is_left_out):
    clock = SteppingClock()
    journal = Journal(Path("no-journal.jsonl"), clock, is_read_only=True)
    hangs.record_etcd_reset(journal, vm(), is_left_out=True)
    clock.advance(3_600)

    assert hangs.read_history(journal, vm(uptime_s=uptime_s)).may_be_left_out is is_left_out
