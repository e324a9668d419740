"""A sample of `scripts/bench --layouts`: one story for each tool, and both kinds of VM."""

import pytest

from bench.common.household import open_home
from crash.layouts import Owner, Row

SAMPLE = {
    Row("techno-tim", 1, is_from_installer=True): ("adopt", "data-disk", "rebuild", "undo"),
    Row("xanmanning", 1, is_from_installer=False): ("adopt", "idle", "crash", "backup", "rollback"),
    Row("k3s-ansible", 3, is_from_installer=True): ("adopt", "upgrade"),  # its third VM has a user of its own
    Row("k3sup", 3, is_from_installer=False): ("join",),
}


@pytest.mark.parametrize("row", SAMPLE, ids=str)
def test_each_step_works_at_once_or_after_its_printed_cure_and_keeps_address_flags_and_data(row: Row) -> None:
    with open_home(row.servers + 1, is_exact=False) as home:
        owner = Owner(home, row)
        cells = list(owner.play(SAMPLE[row]))

    problems = [f"{cell.step}: {cell.problem}" for cell in cells if cell.verdict == "FAILED"]
    assert not problems, "\n".join([*problems, *owner.transcript])
