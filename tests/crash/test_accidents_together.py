"""A sample of `scripts/bench --together`."""

from bench.together import ACCIDENTS, measure, open_story


def test_cluster_is_back_within_an_hour_after_an_app_has_taken_the_memory_of_two_servers() -> None:
    with open_story("three-hosts", is_exact=False, every=6) as story:
        result = measure(story, ACCIDENTS["leaking-app-moves"])

    assert result.ready_minutes is not None
    assert 20 <= result.ready_minutes <= 60  # in simulated time
    assert result.losses == []
    assert result.message_count <= 3  # the alert, the first restart and the all-clear
