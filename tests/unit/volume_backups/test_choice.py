"""How much room the archives may take, and which place gets the next one."""

import pytest

from homelab.model import GIB, VolumeRow
from homelab.volume_backups.choice import Need, choose_place, has_roomy_folder
from homelab.volume_backups.places import Place, StoreFacts, Survival
from unit.backup_home import storage
from unit.builders import DAY_S


def history(name, *days, gib=10, protected=()):
    """Return one VM's archives. Each day is the first of a month, of a week or among the last, so none has expired."""
    rows = [VolumeRow(f"{name}{day}", "backup", gib * GIB, 1, 0, day * DAY_S, day in protected) for day in days]
    return rows[::-1]


def folder(name, room_gib, archives=(), **fields):
    return Place(storage(name, "dir", "backup", 25 + room_gib, 100), "", 100 * GIB, archives=archives, **fields)


def store(*histories, used=0, promised=200, free=300, beside=0, exists=True):
    """Return a store in a pool of 400 GiB."""
    pool = storage("pool", "lvmthin", "images", free, 400)
    volume = storage("store", "dir", "backup", 500 - used, 500)._replace(is_active=exists)
    archives = [row for rows in histories for row in rows]
    facts = StoreFacts(pool, promised * GIB, histories)
    return Place(volume, "", 400 * GIB, True, archives, beside_bytes=beside * GIB, store=facts)


def choose(*places, gib=10, own=(), others=(), change=0):
    """Return the name of the chosen place and the archives that go. A place survives a dead host unless it says."""
    candidates = [(place, Survival.HOST) if isinstance(place, Place) else place for place in places]
    choice = choose_place(candidates, Need(gib * GIB, own, others, change * GIB))
    return choice and (choice.place.storage.name, [row.volume for row in choice.displaced])


@pytest.mark.parametrize(
    ("situation", "gib"),
    [
        pytest.param({}, 400 - 200 - 16, id="what no disk was promised, less a rebuild"),
        pytest.param({"used": 50}, 134, id="less its archives"),
        pytest.param({"promised": 900}, 80, id="a fifth of an overcommitted pool"),
        pytest.param({"promised": 900, "used": 50, "beside": 20}, 10, id="which the folder in its pool shares"),
        pytest.param({"free": 100}, 20, id="a fifth stays free"),
        pytest.param({"free": 70}, -10, id="even if that leaves nothing"),
    ],
)
def test_store_takes_only_the_room_that_its_pool_can_spare(situation, gib):
    assert store(**situation).room_bytes == gib * GIB


@pytest.mark.parametrize(("has_guests", "gib"), [(False, 1800), (True, -100)])
def test_reserve_of_a_large_storage_is_100_gib_unless_it_has_guests(has_guests, gib):
    assert Place(storage("nas", "nfs", "backup", 1900, 8000), "", 8000 * GIB, has_guests).room_bytes == gib * GIB


@pytest.mark.parametrize(
    ("base_gib", "change_gib", "gib"),
    [(None, 0, 107), (107, 0, 3), (100, 0, 10), (150, 0, 3), (107, 20, 20), (50, 90, 107)],
    ids=["the first", "unchanged", "grown", "shrunk", "busy", "never more than a whole one"],
)
def test_night_in_a_store_costs_growth_and_change(base_gib, change_gib, gib):
    own = history("a", 4, gib=base_gib) if base_gib else []

    assert store(own).estimate_cost(own, 100 * GIB, change_gib * GIB) == gib * GIB


@pytest.mark.parametrize(
    ("deleted", "gib"),
    [(["a4"], 3), (["a6"], 3), (["a4", "a5", "a6"], 56), (["b4"], 20)],
    ids=["an older one", "the newest", "all of a VM", "another VM's only one"],
)
def test_archive_in_a_store_frees_only_its_difference_unless_it_is_the_last(deleted, gib):
    place = store(history("a", 4, 5, 6, gib=50), history("b", 4, gib=20), used=76)

    assert place.estimate_freed([row for row in place.archives if row.volume in deleted]) == gib * GIB


def test_protected_archive_in_a_store_does_not_make_the_others_look_large():
    place = store(history("a", 4, 5, 6, gib=50, protected=[4]), used=101)

    assert place.estimate_freed(place.archives[1:2]) == GIB


@pytest.mark.parametrize(
    ("place", "survival", "is_roomy"),
    [
        pytest.param(folder("f", 40), Survival.HOST, True, id="four fit"),
        pytest.param(folder("f", 39), Survival.HOST, False, id="three fit"),
        pytest.param(folder("f", 10, history("a", 4, 5, 6)), Survival.HOST, True, id="with its own three"),
        pytest.param(folder("f", 70), Survival.MISTAKE, False, id="less safe"),
        pytest.param(folder("f", 70, is_often_off=True), Survival.HOST, False, id="often off"),
        pytest.param(store(), Survival.HOST, False, id="another store"),
    ],
)
def test_store_is_needed_unless_an_equally_safe_folder_has_room_for_four_archives(place, survival, is_roomy):
    assert has_roomy_folder([(place, survival)], Need(10 * GIB, history("a", 4, 5, 6)), Survival.HOST) is is_roomy


OWN, OTHER = history("a", 4, 5, 6), history("b", 4, 5, 6)


@pytest.mark.parametrize(
    ("places", "choice"),
    [
        pytest.param([store(), folder("f", 40)], ("f", []), id="a roomy folder before a store"),
        pytest.param([folder("f", 39), store()], ("store", []), id="a store before a tight folder"),
        pytest.param([(store(), Survival.MISTAKE), folder("f", 10)], ("f", []), id="safety first"),
        pytest.param([folder("usual", 5, OWN), folder("free", 10)], ("free", []), id="no deletion"),
        pytest.param([folder("f", 5, OWN), (store(), Survival.DRIVE)], ("f", ["a5"]), id="but not at less safety"),
        pytest.param([folder("f", -5, OWN)], ("f", ["a5", "a4"]), id="the middle before the oldest"),
        pytest.param([folder("f", -5, [*OWN, *OTHER])], ("f", ["a5", "b5"]), id="another VM's before the oldest"),
        pytest.param([folder("f", -11, OTHER)], None, id="never a VM's newest"),
        pytest.param([folder("f", 5, history("c", 4, 5))], None, id="never a former VM's"),
        pytest.param([store(OWN[1:], used=12, free=80)], ("store", ["a4"]), id="never the one that is shared"),
    ],
)
def test_place_is_chosen_for_safety_and_then_for_history(places, choice):
    assert choose(*places, own=OWN, others=[OTHER]) == choice


def test_existing_store_is_used_before_a_second_one_is_created():
    new = store(exists=False, promised=0)

    assert choose(new._replace(storage=new.storage._replace(name="new")), store()) == ("store", [])


def test_padding_of_the_last_archive_in_a_store_is_not_taken_for_growth():
    own = history("a", 4, 5, gib=107)

    assert choose(store(own, used=110, free=85), gib=100, own=own) == ("store", [])
