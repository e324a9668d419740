"""Kills a run, repeats it, and compares the result with that of an undisturbed run."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

from crash import home_data, setup_script
from crash.arena import Arena
from crash.end_state import differences, end_state, macs, node_uids
from crash.points import CrashPoint, Killer, Moment, Recorder
from crash.processes import KILLED, Ended
from crash.soundness import broken_promises, vms_of_nodes
from crash.stories import Story

SETTLED_S = 90.0
PAUSE_S = {Moment.BEFORE: 45.0, Moment.AFTER: 45.0, Moment.DURING: 1.0}
"""Simulated seconds until the run is repeated. After a kill during a task, that task is still running by then."""
ANOTHER_MACHINE_S = 31 * 60.0
"""After this time, other machines also consider a killed run to be over."""
RETRY_HINT = re.compile(r"(?:run|try|command)\s+again", re.IGNORECASE)
RUNS_AGAIN = 2
NEVER_SAID = ("Traceback (most recent call last)", "internal error in homelab")


@dataclass(frozen=True, slots=True)
class Reference:
    """The crash points, original MAC addresses and end state of an undisturbed scenario."""

    story: Story
    via: str
    points: tuple[CrashPoint, ...]
    macs: Mapping[str, str]
    end: Mapping[str, str]


def without_crash(arena: Arena, story: Story, via: str) -> Reference:
    """Run a scenario without a crash. Raises AssertionError if it fails."""
    story.begin(arena)
    known, uids = macs(arena.lab), node_uids(arena.lab)
    recorder = Recorder()
    arena.lab.on_request(recorder.take)
    first = story.run(arena, via)
    arena.clear_faults()
    arena.pass_time(PAUSE_S[Moment.BEFORE])
    second = story.run(arena, via)
    assert second.exit_code in story.ends_in, f"{first.text}\n{second.text}"
    arena.pass_time(SETTLED_S)
    return Reference(story, via, tuple(recorder.points), known, _end(arena, story, {**known, **uids}))


def is_worth_trying(point: CrashPoint, via: str) -> bool:
    """Writes to guests and to k3s do not depend on the transport to Proxmox, so they are tried over the API only."""
    return via == "api" or point.write.is_on_proxmox


def _end(arena: Arena, story: Story, known: Mapping[str, str]) -> dict[str, str]:
    data = home_data.contents(arena.lab, story.data_on) if story.data_on else {}
    merged = setup_script.contents(arena.lab) if story.has_changed_script else {}
    return end_state(arena.lab, known) | data | merged


def crash(arena: Arena, reference: Reference, point: CrashPoint, *, is_other_machine: bool = False) -> list[str]:
    """Kill the first run at a crash point, run again, and return the problems."""
    reference.story.begin(arena)
    before, known = vms_of_nodes(arena.lab), {**reference.macs, **node_uids(arena.lab)}
    killer = Killer(point, arena.tool.kill)
    arena.lab.on_request(killer.take)
    killed = reference.story.run(arena, reference.via)
    killer.is_over = True
    if not reference.story.lasts:
        arena.clear_faults()
    if not killer.has_killed and point.write.comes_by_the_clock:
        return []
    if not killer.has_killed or killed.exit_code != KILLED:
        return [f"the run never came to this write, and ended with {killed.exit_code}: {last_lines(killed)}"]
    arena.pass_time(PAUSE_S[point.moment])
    if is_other_machine:
        arena.forget()
        arena.pass_time(ANOTHER_MACHINE_S)
    problems = _still_in_trouble(arena, reference, before) if reference.story.lasts else []
    if reference.story.plain_run_follows and (plain := arena.homelab("--via", reference.via)).exit_code:
        problems.append(f"a plain run ended with {plain.exit_code}: {last_lines(plain)}")
    runs = _run_again(arena, reference)
    arena.pass_time(SETTLED_S)
    problems += [problem for run in runs for problem in never_said(run)]
    if runs[-1].exit_code not in reference.story.ends_in:
        problems.append(f"run again, it ended with {runs[-1].exit_code}: {last_lines(runs[-1])}")
    problems += [f"{path.name} is left" for path in arena.backups() if path.suffix == ".part"]
    wanted = _compared(reference.end, reference, is_other_machine)
    problems += differences(wanted, _compared(_end(arena, reference.story, known), reference, is_other_machine))
    return [*problems, f"run again, it said:\n{runs[-1].text}"] if problems else []


def _still_in_trouble(arena: Arena, reference: Reference, before: Mapping[str, str]) -> list[str]:
    """Check a run while the fault persists, and then clear the fault."""
    run = reference.story.run(arena, reference.via)
    problems = [*never_said(run), *broken_promises(arena.lab, before)]
    arena.clear_faults()
    arena.pass_time(PAUSE_S[Moment.BEFORE])
    return [f"still in trouble: {problem}: {last_lines(run)}" for problem in problems]


def _run_again(arena: Arena, reference: Reference) -> list[Ended]:
    """Repeat the run, and do so a second time if homelab asks for it."""
    runs = [reference.story.run(arena, reference.via)]
    while len(runs) < RUNS_AGAIN and runs[-1].exit_code == 3 and RETRY_HINT.search(runs[-1].err):
        arena.pass_time(PAUSE_S[Moment.BEFORE])
        runs.append(reference.story.run(arena, reference.via))
    return runs


def _compared(facts: Mapping[str, str], reference: Reference, is_other_machine: bool) -> Mapping[str, str]:
    """Select the state to compare.

    Another machine cannot know the settings of a deleted VM, and a VM that never ran has nothing to preserve.
    """
    left_out = ("/config/net", "/config/description") if is_other_machine else ()
    if not reference.story.keeps_macs:
        left_out = (*left_out, "/config/net")
    return {path: value for path, value in facts.items() if not any(part in path for part in left_out)}


def never_said(run: Ended) -> list[str]:
    """Check for phrases that no run may print."""
    return [f"said {words!r}: {last_lines(run)}" for words in NEVER_SAID if words in run.text]


def last_lines(run: Ended) -> str:
    """Return the end of a run's output."""
    said = [line.strip() for line in run.err.splitlines() if line.strip()]
    return " | ".join(said[-3:])


def one_of_each_kind(references: Sequence[Reference]) -> Iterator[tuple[Reference, CrashPoint]]:
    """Choose one crash point for each kind of write and each moment, rotating through the scenarios."""
    by_kind: dict[tuple[str, Moment], list[list[tuple[Reference, CrashPoint]]]] = {}
    for reference in references:
        own: dict[tuple[str, Moment], list[tuple[Reference, CrashPoint]]] = {}
        certain = (point for point in reference.points if not point.write.comes_by_the_clock)
        for point in sorted(certain, key=lambda point: point.write):  # VMs work in parallel, so their order varies
            own.setdefault((point.write.kind, point.moment), []).append((reference, point))
        for kind, same in own.items():
            by_kind.setdefault(kind, []).append(same)
    for position, stories in enumerate(by_kind.values()):
        same = stories[position % len(stories)]
        yield same[position % len(same)]
