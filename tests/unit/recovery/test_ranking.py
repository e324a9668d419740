"""The order of the ways back, for each combination of what is missing and what is left."""

from itertools import product

import pytest

from homelab.recovery.ranking import Copy, Loss, Offer, Way, complete, rank

COPIES = {
    "disks": Copy("a", "disks", is_current=True),
    "shared": Copy("a", "shared", is_current=True, is_member=True),
    "hidden": Copy("a", "hidden", is_found=False),
    "undated": Copy("a", "undated"),
    "new": Copy("a", "new", saved_at=300),
    "old": Copy("a", "old", saved_at=100),
    "other": Copy("b", "other", saved_at=100),
    "agent": Copy("x", "agent", saved_at=300),
}
BACKUP_AT = 200
WORDS = {
    Way.SURVIVING_SERVER: "server",
    Way.HOMELAB_BACKUP: "restore",
    Way.EMPTY_VM: "empty",
    Way.NEW_CLUSTER: "forget",
}


def loss(servers, missing, survivors, *, is_down=True, copies="", has_backup=False):
    """Each letter is a machine. A server that is neither missing nor a survivor is in an unknown state."""
    found = [COPIES[name] for name in copies.split()]
    backup_at = BACKUP_AT if has_backup else None
    return Loss(frozenset(missing), frozenset(servers), frozenset(survivors), is_down, found, backup_at)


def name_ways(case):
    """Return the ways in their order. One that was not found has a question mark."""
    names = ((offer.copy.text if offer.copy else WORDS[offer.way]) + "?" * (not offer.is_found) for offer in rank(case))
    return " ".join(names)


# The servers, the missing machines, the survivors, and the ways while k3s is down: with a backup, and without one.
MACHINES = [
    ("a", "x", "a", "empty", "empty"),
    ("a", "a", "", "restore", "restore? forget"),
    ("a", "ax", "", "restore", "restore? forget"),
    ("ab", "a", "b", "server restore", "server restore?"),
    ("ab", "a", "", "restore", "restore? forget"),
    ("ab", "ab", "", "restore", "restore? forget"),
    ("abc", "a", "bc", "empty", "empty"),
    ("abc", "a", "", "empty", "empty"),
    ("abc", "ax", "bc", "empty", "empty"),
    ("abc", "ab", "c", "server restore", "server restore?"),
    ("abc", "abc", "", "restore", "restore? forget"),
    ("abcd", "ab", "cd", "server restore", "server restore?"),
    ("abcde", "ab", "cde", "empty", "empty"),
    ("", "x", "", "empty", "empty"),
]
# The copies as the search lists them, and in their order.
SEARCHES = [
    ("", ""),
    ("hidden", "hidden?"),
    ("old", "old"),
    ("old new", "new old"),
    ("old undated", "undated old"),
    ("new hidden", "hidden? new"),
    ("hidden new disks", "disks hidden? new"),
    ("undated shared", "shared undated"),
]


@pytest.mark.parametrize(("servers", "missing", "survivors", "with_backup", "without_backup"), MACHINES)
def test_copies_come_first_and_the_other_ways_follow_from_the_servers(
    servers, missing, survivors, with_backup, without_backup
):
    for is_down, has_backup, (copies, order) in product((True, False), (True, False), SEARCHES):
        rest = (with_backup if has_backup else without_backup) if is_down else "empty"
        if copies not in ("", "hidden"):  # a copy of the server has a database
            rest = rest.removesuffix(" forget")
        case = loss(servers, missing, survivors, is_down=is_down, copies=copies, has_backup=has_backup)

        assert name_ways(case) == f"{order} {rest}".strip(), case
        assert any(offer.is_found for offer in rank(case))


def test_copy_of_an_agent_alone_does_not_keep_the_owner_from_starting_over():
    assert name_ways(loss("a", "ax", "", copies="agent")) == "agent restore? forget"


@pytest.mark.parametrize(
    ("case", "copies", "then"),
    [
        pytest.param(loss("abc", "a", "bc", is_down=False, copies="old new"), "new", "empty", id="k3s works"),
        pytest.param(loss("a", "a", "", copies="old", has_backup=True), "old", "empty", id="only server is started"),
        pytest.param(loss("ab", "a", "b", copies="shared"), "shared", "empty", id="member regains the quorum"),
        pytest.param(loss("abc", "abc", "", copies="shared"), "shared", "server", id="member is too little"),
        pytest.param(loss("ab", "a", "b", copies="disks"), "disks", "server", id="disks are no member"),
        pytest.param(loss("abc", "ab", "c", copies="other old", has_backup=True), "old other", "server", id="survivor"),
        pytest.param(loss("ab", "ab", "", copies="new other", has_backup=True), "new other", "server", id="newer copy"),
        pytest.param(
            loss("ab", "ab", "", copies="old other", has_backup=True), "old other", "restore", id="older copy"
        ),
        pytest.param(loss("ab", "ab", "", copies="old hidden"), "old", "server", id="no backup"),
        pytest.param(loss("a", "ax", "", copies="agent", has_backup=True), "agent", "restore", id="only an agent"),
    ],
)
def test_best_way_brings_back_the_newest_copy_of_each_vm_and_then_chooses_the_database(case, copies, then):
    chosen, way = complete(case, next(offer for offer in rank(case) if offer.is_found))

    assert (" ".join(copy.text for copy in chosen), WORDS[way]) == (copies, then)


def test_other_way_uses_its_own_copy_or_none():
    case = loss("abc", "ab", "c", copies="new old other")

    assert complete(case, Offer(Way.COPY, COPIES["old"])) == ([COPIES["old"], COPIES["other"]], Way.SURVIVING_SERVER)
    assert complete(case, Offer(Way.HOMELAB_BACKUP)) == ([], Way.HOMELAB_BACKUP)
