"""Which off-site copies of one VM expire."""

from homelab.model import DAY_S
from homelab.model.offsite import Copy
from homelab.volume_backups.offsite.copies import find_newest
from homelab.volume_backups.offsite.expiry import list_expired

START = 1_767_229_200
"""One o'clock on 1 January 2026."""


def night(number, installation="ours", **fields):
    return Copy(f"id{number}", f"night-{number}", f"homelab-cluster-{installation}", START + number * DAY_S, **fields)


def test_year_of_nights_keeps_two_weeks_and_reaches_back_five_months():
    kept = []
    for number in range(365):
        kept.append(night(number))
        expired = list_expired(kept, "ours")
        kept = [copy for copy in kept if copy not in expired]

    assert kept[-14:] == [night(number) for number in range(351, 365)]
    assert 20 <= len(kept) <= 28
    assert 150 * DAY_S <= kept[-1].saved_at - kept[0].saved_at <= 186 * DAY_S


def test_copies_of_an_earlier_installation_and_protected_ones_stay():
    earlier = [night(number, "burnt") for number in range(30)]
    own = [night(number) for number in range(30, 90)]

    expired = list_expired([*earlier, *own], "ours", {"night-33"})

    assert night(34) in expired
    assert {night(33), *earlier}.isdisjoint(expired)


def test_damaged_copy_goes_only_once_a_whole_one_is_as_new():
    first, damaged = night(1), night(2, is_damaged=True)

    assert list_expired([first, damaged], "ours") == []
    assert list_expired([first, damaged, night(2)._replace(id="again")], "ours") == [damaged]


def test_damaged_copies_displace_no_whole_one():
    history = [night(3), night(4), *(night(number, is_damaged=True) for number in range(5, 60))]

    assert list_expired(history, "ours") == []


def test_neither_a_damaged_copy_nor_one_from_the_future_is_the_newest():
    assert find_newest([night(1), night(2, is_damaged=True), night(9)], now=START + 3 * DAY_S) == night(1)
