"""How much room the archives may take, and which place gets the next one."""

import pytest

from homelab.model import GIB
from homelab.volume_backups.choice import Need, choose_place, has_roomy_folder
from homelab.volume_backups.places import Place, Survival
from unit.archive_places import folder, history, names_of, store, time_of

OWN, OTHER = history(4, 5, 6, name="a"), history(4, 5, 6, name="b")


def choose(*places, gib=10, own=(), others=()):
    """Return the name of the chosen place and the archives that go. A place survives a dead host unless it says."""
    candidates = [(place, Survival.HOST) if isinstance(place, Place) else place for place in places]
    choice = choose_place(candidates, Need(gib * GIB, time_of(7), own, others))
    return choice and (choice.place.storage.name, names_of(choice.displaced))


@pytest.mark.parametrize(
    ("place", "gib"),
    [
        pytest.param(store(free=300), 220, id="a fifth stays free"),
        pytest.param(store(free=300, used=50), 220, id="whatever its archives take"),
        pytest.param(store(free=70), -10, id="even if that leaves nothing"),
        pytest.param(folder(free=30, size=40), 14, id="a small storage keeps as much as one of 80 GiB"),
        pytest.param(folder(free=1900, size=8000), 1800, id="at most 100 GiB without guests"),
        pytest.param(store(free=1900, size=8000, holds_guests=False), 1800, id="also in a store"),
        pytest.param(folder(free=1900, size=8000, holds_guests=True), 300, id="but not with them"),
    ],
)
def test_archive_may_take_the_measured_free_space_above_the_reserve(place, gib):
    assert place.room_bytes == gib * GIB


@pytest.mark.parametrize(
    ("base_gib", "gib"),
    [(None, 107), (107, 3), (100, 10), (150, 3)],
    ids=["the first", "unchanged", "grown", "shrunk"],
)
def test_night_in_a_store_costs_growth_and_change(base_gib, gib):
    own = history(4, gib=base_gib) if base_gib else []

    assert store(own).estimate_cost(own, 100 * GIB) == gib * GIB


@pytest.mark.parametrize(
    ("place", "survival", "is_roomy"),
    [
        pytest.param(folder(free=106), Survival.HOST, True, id="eight fit"),
        pytest.param(folder(free=105), Survival.HOST, False, id="seven fit"),
        pytest.param(folder(free=76, archives=OWN), Survival.HOST, True, id="with its own three"),
        pytest.param(folder(free=300, size=430, holds_guests=True), Survival.HOST, True, id="in a fifth of a pool"),
        pytest.param(
            folder(free=300, size=430, holds_guests=True, archives=OTHER), Survival.HOST, False, id="which others share"
        ),
        pytest.param(folder(free=106), Survival.MISTAKE, False, id="less safe"),
        pytest.param(folder(free=106, is_often_off=True), Survival.HOST, False, id="often off"),
        pytest.param(store(), Survival.HOST, False, id="another store"),
    ],
)
def test_store_is_needed_unless_an_equally_safe_folder_has_room_for_eight_archives(place, survival, is_roomy):
    assert has_roomy_folder([(place, survival)], Need(10 * GIB, time_of(7), OWN), Survival.HOST) is is_roomy


@pytest.mark.parametrize(
    ("places", "choice"),
    [
        pytest.param([store(), folder(free=106)], ("f", []), id="a roomy folder before a store"),
        pytest.param([folder(free=105), store()], ("store", []), id="a store before a tight folder"),
        pytest.param([(store(), Survival.MISTAKE), folder(free=31)], ("f", []), id="safety first"),
        pytest.param([folder(free=25, archives=OWN), folder("free", free=31)], ("free", []), id="no deletion"),
        pytest.param(
            [folder(free=25, archives=OWN), (store(), Survival.DRIVE)], ("f", ["a5"]), id="not at less safety"
        ),
        pytest.param([folder(free=15, archives=OWN)], ("f", ["a5", "a4"]), id="the middle before the oldest"),
        pytest.param([folder(free=15, archives=[*OWN, *OTHER])], ("f", ["a5", "b5"]), id="another VM's before that"),
        pytest.param([folder(free=9, archives=OTHER)], None, id="never a VM's newest"),
        pytest.param([folder(free=25, archives=history(4, 5, name="c"))], None, id="never a former VM's"),
        pytest.param([store(OWN, used=12, free=80)], None, id="nothing in a store"),
    ],
)
def test_place_is_chosen_for_safety_and_then_for_history(places, choice):
    assert choose(*places, own=OWN, others=[OTHER]) == choice


def test_existing_store_is_used_before_a_second_one_is_created():
    assert choose(store(name="new", free=390, exists=False), store()) == ("store", [])


def test_padding_of_the_last_archive_in_a_store_is_not_taken_for_growth():
    own = history(4, 5, gib=107)

    assert choose(store(own, used=110, free=85), gib=100, own=own) == ("store", [])
