"""A run that is killed at any write reaches the normal end state when it is repeated."""

from __future__ import annotations

from collections.abc import Iterable
from functools import cache

import pytest

from crash.arena import Arena
from crash.known_failures import known_failures, reason_for
from crash.matrix import Reference, crash, is_worth_trying, one_of_each_kind, without_crash
from crash.points import CrashPoint, Moment
from crash.stories import STORIES, WIRES
from support.scenarios.releases import OLD_NEXT_RELEASE

KNOWN = known_failures()
ELSEWHERE = (
    *("stuck-server", "fresh", "paused", "power-cut", "new-node", "half-built", "delete", "join-fails"),
    *("stuck-one-disk", "new-server", "data-disk", "same-member"),
)

EACH_WHILE_BROKEN = 72
"""The sampling interval for scenarios with a lasting fault. `scripts/bench --crash-matrix` tries every point."""


@cache
def _reference(arena: Arena, story: str, via: str) -> Reference:
    """Tests in one process share the runs without a crash."""
    return without_crash(arena, STORIES[story], via)


def _unhealed(arena: Arena, points: Iterable[tuple[Reference, CrashPoint]], *, is_other_machine: bool = False) -> str:
    """Describe each crash point that ends in a different state."""
    wrong = []
    for reference, point in points:
        name = f"{'elsewhere ' if is_other_machine else ''}{reference.story.name} {reference.via} {point}"
        if not reason_for(name, KNOWN):
            problems = crash(arena, reference, point, is_other_machine=is_other_machine)
            wrong += ["\n    ".join((name, *problems))] if problems else []
    return "\n".join(wrong)


@pytest.mark.parametrize("moment", list(Moment), ids=lambda moment: moment.value)
@pytest.mark.parametrize("via", WIRES)
def test_rebuild_killed_at_any_write_reaches_the_normal_end_state(arena: Arena, via: str, moment: Moment) -> None:
    """Every fourth write, at one of the three moments; `scripts/bench --crash-matrix` tries them all."""
    reference = _reference(arena, "stuck", via)
    points = [
        (reference, point) for point in reference.points if point.moment is moment and is_worth_trying(point, via)
    ]
    first = list(Moment).index(moment)

    assert points
    assert not (wrong := _unhealed(arena, points[2 * first :: 12])), wrong


@pytest.mark.parametrize("via", WIRES)
def test_scenarios_killed_at_one_write_of_each_kind_reach_the_normal_end_state(arena: Arena, via: str) -> None:
    """This tries every fourteenth point; `scripts/bench --crash-matrix` tries them all."""
    references = [_reference(arena, name, via) for name in ELSEWHERE]
    points = [(one, point) for one, point in one_of_each_kind(references) if is_worth_trying(point, via)]

    assert len(points) > len(ELSEWHERE)
    assert not (wrong := _unhealed(arena, points[::14])), wrong


@pytest.mark.parametrize("via", WIRES)
def test_killed_rebuild_can_be_finished_from_another_machine(arena: Arena, via: str) -> None:
    reference = _reference(arena, "stuck", via)
    points = [
        (reference, point) for point in reference.points if "qemu" in point.write.what or "qm " in point.write.what
    ]

    assert points
    assert not (wrong := _unhealed(arena, points[::12], is_other_machine=True)), wrong


@pytest.mark.parametrize(("name", "via"), [("no-bus", "api"), ("no-kvm", "ssh"), ("led-elsewhere", "api")])
def test_no_vm_is_lost_or_joins_another_cluster_when_a_fault_outlasts_a_killed_run(
    arena: Arena, name: str, via: str
) -> None:
    reference = _reference(arena, name, via)
    points = [(reference, point) for point in reference.points]

    assert points
    assert not (wrong := _unhealed(arena, points[1::EACH_WHILE_BROKEN])), wrong


def test_files_and_node_survive_a_kill_while_the_old_disk_is_read(arena: Arena) -> None:
    reference = without_crash(arena, STORIES["folders"], "api")
    point = next(one for one in reference.points if "umount" in one.write.what and one.moment is Moment.BEFORE)

    assert [fact for path, fact in reference.end.items() if path.startswith("/data/")] == ["precious"] * 3
    assert reference.end["/k3s/0/nodes/k3s-vm-pve3/uid"] == "Node k3s-vm-pve3 of before"
    assert not (wrong := _unhealed(arena, [(reference, point)])), wrong


def test_killed_upgrade_ends_with_the_new_release_everywhere_and_no_node_cordoned(arena: Arena) -> None:
    """Kills after a binary is swapped, during a drain and after the last cordon. `scripts/bench` tries all writes."""
    reference = without_crash(arena, STORIES["upgrade"], "ssh")
    drains = [
        point for point in reference.points if "kubectl drain" in point.write.what and point.moment is Moment.DURING
    ]
    ends = [
        point for point in reference.points if "kubectl uncordon" in point.write.what and point.moment is Moment.BEFORE
    ]
    exchanged = [point for point in reference.points if "mv -f" in point.write.what and point.moment is Moment.AFTER]
    chosen = [(reference, exchanged[1]), (reference, drains[0]), (reference, ends[-1])]

    assert {fact for path, fact in reference.end.items() if path.endswith("/version")} == {OLD_NEXT_RELEASE}
    assert not (wrong := _unhealed(arena, chosen)), wrong


@pytest.mark.parametrize(
    ("name", "words"),
    [
        ("backup", "etcd-snapshot save"),
        ("restore-saved-vms", "db.before-"),
        ("restore", "delete node"),
        ("rollback", "db.before-"),
    ],
)
def test_killed_backup_and_restore_leave_no_leftovers(arena: Arena, name: str, words: str) -> None:
    """After the snapshot is taken, an old database is moved aside, an old Node is deleted; see scripts/bench."""
    reference = without_crash(arena, STORIES[name], "api")
    point = next(one for one in reference.points if words in one.write.what and one.moment is Moment.AFTER)

    assert not (wrong := _unhealed(arena, [(reference, point)])), wrong


@pytest.mark.parametrize("via", WIRES)
def test_move_that_is_killed_around_the_copy_ends_with_the_vm_and_its_disks_on_the_new_host(
    arena: Arena, via: str
) -> None:
    """`scripts/bench --crash-matrix` tries all writes."""
    reference = without_crash(arena, STORIES["move"], via)
    copies = [point for point in reference.points if "migrate" in point.write.what]
    chosen = copies if via == "api" else [point for point in copies if point.moment is Moment.DURING]

    assert len(copies) == len(Moment)
    assert reference.end["/vms/k3s-vm-pve3/node"] == "pve1"
    assert not (wrong := _unhealed(arena, [(reference, point) for point in chosen])), wrong


def test_join_token_is_deleted_when_create_cluster_was_killed_while_an_agent_joined(arena: Arena) -> None:
    reference = without_crash(arena, STORIES["create-cluster-one-host"], "api")
    starts = [point for point in reference.points if "restart --no-block k3s-agent" in point.write.what]
    point = next(point for point in starts if point.moment is Moment.AFTER)

    assert not (wrong := _unhealed(arena, [(reference, point)])), wrong


@pytest.mark.parametrize("name", ["create-cluster", "k3s-args"])
def test_first_server_gets_a_server_to_join_although_that_write_was_killed(arena: Arena, name: str) -> None:
    reference = without_crash(arena, STORIES[name], "api")
    writes = [point for point in reference.points if "k3s-vm-pve1 dd of=/etc/rancher/k3s/.config.yaml" in str(point)]

    assert not [path for path in reference.end if path.startswith("/founders/")]
    assert not (wrong := _unhealed(arena, [(reference, writes[-1])])), wrong


def test_every_known_failure_has_a_reason() -> None:
    assert all(one.pattern and one.reason for one in KNOWN)
