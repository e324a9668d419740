"""A sample of `scripts/bench --passing`."""

from bench.common.household import open_home
from bench.passing import Row, measure


def test_only_vm_comes_back_without_its_owner_after_one_failed_request_has_spoiled_its_rebuild() -> None:
    with open_home(1, is_exact=False) as home:
        home.create()

        minutes = measure(home, Row(1, "broken-os", "restore-k3s"))

        titles = [message.title for message in home.taken()]
    assert minutes is not None
    assert 60 <= minutes <= 90  # in simulated time
    assert titles[-1].endswith("healthy again")
