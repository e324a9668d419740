"""How long a failed renewal keeps the schedule from the next one."""

import pytest

from homelab.state.journal import Journal
from homelab.state.records import failed_renewals
from support.clock import SteppingClock


@pytest.mark.parametrize(("hours", "is_recent"), [(3, True), (21, False)], ids=["same-night", "next-night"])
def test_failure_counts_only_in_its_own_night_and_for_its_own_vm(tmp_path, hours, is_recent):
    clock = SteppingClock()
    journal = Journal(tmp_path / "journal", clock)
    failed_renewals.record(journal, "one")

    clock.advance(hours * 3600)

    assert failed_renewals.is_recent(journal, "one") is is_recent
    assert not failed_renewals.is_recent(journal, "two")
