"""One of the days on which the only host's boot disk dies. `scripts/bench --disasters` tries them all."""

from crash import only_host
from crash.arena import Arena


def test_runbook_and_status_bring_the_only_host_back_from_the_disks_on_a_second_ssd() -> None:
    with Arena(only_host.SPEC) as arena:
        _, wrong = only_host.recover(arena, "disks-on-second-ssd")

    assert not wrong, wrong
