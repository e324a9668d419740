"""Two of the lives in which one feature follows another. `scripts/bench --sequences` plays the others."""

import pytest

from crash import sequences


@pytest.mark.parametrize("events", [("rebuild", "recover"), ("retire_host", "change_laptop")], ids="-".join)
def test_app_keeps_its_file_and_its_backups_through_one_event_after_another(events: tuple[str, ...]) -> None:
    wrong, transcript = sequences.play(events)

    assert not wrong, "\n".join((*transcript, wrong))
