"""A sample of the disasters that `scripts/bench --disasters` tries."""

import pytest

from crash.arena import Arena
from crash.disasters import Disaster, recover


@pytest.mark.parametrize(
    "disaster",
    [
        Disaster(3, "nightly", (1, 2, 3), is_started=False),
        Disaster(3, "deleted", (1,)),
        Disaster(3, "database", (1,)),
        Disaster(1, "log", (1,)),
    ],
    ids=str,
)
def test_hints_lead_to_a_cluster_whose_members_agree_on_the_newest_data(arena: Arena, disaster: Disaster) -> None:
    wrong = recover(arena, disaster, is_schedule_first=disaster.kind == "deleted")

    assert not wrong, wrong
