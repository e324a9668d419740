"""Every kind of request of a run, and every fault that can happen to it."""

from __future__ import annotations

import glob
import re
from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Any

from crash.arena import Arena
from crash.end_state import running_tasks
from crash.matrix import SETTLED_S, last_lines, never_said
from crash.points import without_prefix, without_varying_names
from crash.processes import Ended, Endless
from crash.soundness import broken_promises, unsound
from crash.stories import Story
from pvelab.lab import Action, Arrival, Lab

EFFECTS = {
    "refuse": "all",
    "hang": "all",
    "reset": "all",
    "reset-after": "all",
    "slow": "all",
    "error": "all",
    "tls": "api",
    "half-json": "all",
    "task-error": "all",
    "task-never-ends": "all",
    "ssh-drop": "ssh",
    "upload-drop": "api",
    "disk-full": "all",
    "power-loss": "all",
}
"""The effects of the emulator's fault `on`, each with the transport to which it applies."""
KILLED = "killed"
"""An additional effect for checks: the command ends with exit code 137 and prints nothing."""
PATH_CHECK_EFFECTS = (KILLED, "error")
"""These are tried for each path, because they could be taken for an answer. The others are tried for each program."""
ON_TASKS = ("task-error", "task-never-ends")
LONGEST_LAB_S = 3 * 3600.0
PATIENCE = {"hang": 0.04, "task-never-ends": 0.002}
"""The fraction of a request's real timeout to wait for. A command may wait many minutes for its task."""
COMES_WITHIN_S = {"power-loss": 31.0}
"""The delays of effects that may occur only after the run has ended."""
_CLUSTER_WIDE = re.compile(r"/(cluster|access|pools)\b")
_STARTS_TASK = re.compile(r"(POST|PUT|DELETE) /nodes/.*|(qm|pvesh) (create|destroy|start|stop|resume|resize|set)\b.*")
_PATH_CHECK = re.compile(r"(ls|stat|cmp|cat|findmnt) .*/.*")
_OTHER_CHECK = re.compile(r"(find|grep|du|df|blkid|lsblk|systemctl (is-active|is-enabled|show|cat))( .*)?")
_PLAIN_WORD = re.compile(r"[a-z][\w-]*")


@dataclass(frozen=True, slots=True, order=True)
class RequestKind:
    """A kind of request to one machine, as the emulator's fault `on` selects it."""

    machine: str
    method: str = ""
    path: str = ""
    command: str = ""

    def __str__(self) -> str:
        return f"{self.machine} {self.method} {self.path}" if self.method else f"{self.machine} {self.command}"

    @property
    def effects(self) -> Iterator[str]:
        """Return the faults that apply to this kind of request."""
        if _PATH_CHECK.fullmatch(self.command):
            yield from PATH_CHECK_EFFECTS
            return
        if _OTHER_CHECK.fullmatch(self.command):
            yield KILLED
        wire = "api" if self.method else "ssh"
        for name, only_on in EFFECTS.items():
            is_task = bool(_STARTS_TASK.fullmatch(f"{self.method} {self.path}" if self.method else self.command))
            is_upload = self.path.endswith("/upload")
            if only_on in ("all", wire) and (name not in ON_TASKS or is_task) and (name != "upload-drop" or is_upload):
                yield name

    @property
    def for_any_path(self) -> RequestKind:
        """Return the kind that covers all checks with the same program. Other kinds are returned as they are."""
        match = _PATH_CHECK.fullmatch(self.command)
        return RequestKind(self.machine, command=match[1]) if match else self

    @property
    def anywhere(self) -> RequestKind:
        """Return the same kind of request for any machine."""
        return RequestKind("", self.method, self.path.replace(f"/nodes/{self.machine}", "/nodes/*"), self.command)

    @property
    def options(self) -> dict[str, Any]:
        """Return the fault options that select this kind of request."""
        aim = {"method": self.method, "path": self.path, "command": self.command}
        return {"node": self.machine, **{name: value for name, value in aim.items() if value}}


def kind_of(arrival: Arrival) -> RequestKind:
    """Classify a request. Checks of different paths are different kinds, because each leads to its own decision."""
    if arrival.method:
        path = re.sub(r"UPID:[^/]+", "*", arrival.path)
        path = re.sub(r"(?<=/content/).+", "**", re.sub(r"(?<=/qemu/)\d+|(?<=/storage/)[^/]+", "*", path))
        return RequestKind(arrival.machine, arrival.method, path)
    line = without_prefix(arrival.command_line)
    if _PATH_CHECK.fullmatch(line):
        return RequestKind(arrival.machine, command=without_varying_names(glob.escape(line)))
    words = line.split()
    plain = 0
    while plain < min(3, len(words)) and _PLAIN_WORD.fullmatch(words[plain]):
        plain += 1
    command = words[: max(plain, 1)]
    if words[0] == "pvesh":
        command = [*words[:2], re.sub(r"UPID:[^/]+|(?<=/qemu/)\d+", "*", words[2])]
    return RequestKind(arrival.machine, command=" ".join(command))


@dataclass(slots=True)
class KindRecorder:
    """Records the kinds of requests in a run without affecting them."""

    seen: dict[RequestKind, None] = field(default_factory=dict)

    def take(self, arrival: Arrival) -> Action | None:
        """See Lab.on_request."""
        self.seen.setdefault(kind_of(arrival))
        return None


@dataclass(frozen=True, slots=True)
class Fault:
    """A fault that hits a kind of request `times` times, or always if that is 0."""

    kind: RequestKind
    do: str
    times: int

    def __str__(self) -> str:
        return f"{self.do} {'once' if self.times else 'always'} at {self.kind}"

    @property
    def options(self) -> dict[str, Any]:
        """Return the options for the emulator's fault `on`."""
        effect = {"do": "error", "status": 137, "text": ""} if self.do == KILLED else {"do": self.do}
        return {**effect, "times": self.times, **self.kind.options}


@dataclass(frozen=True, slots=True)
class Reference:
    """The result of an undisturbed scenario: its kinds of requests, and the VMs that it deletes or leaves down."""

    story: Story
    via: str
    kinds: tuple[RequestKind, ...]
    deleted: frozenset[str]
    down: frozenset[str]

    @property
    def faults(self) -> Iterator[Fault]:
        """List all faults. A request that goes to several machines is tried on the first and the last by name."""
        alike: dict[RequestKind, list[RequestKind]] = {}
        for kind in dict.fromkeys((*(kind.for_any_path for kind in self.kinds), *self.kinds)):
            alike.setdefault(kind.anywhere, []).append(kind)
        for kind in (kind for same in alike.values() for kind in sorted({min(same), max(same)})):
            for do in kind.effects:
                yield from (Fault(kind, do, 1), Fault(kind, do, 0))


def without_fault(arena: Arena, story: Story, via: str) -> Reference:
    """Run a scenario without a fault."""
    story.begin(arena)
    before, kinds = machines(arena), KindRecorder()
    arena.lab.on_request(kinds.take)
    run = story.run(arena, via)
    assert run.exit_code in ((3,) if story.lasts else story.ends_in), run.text
    deleted, down = frozenset(before) - frozenset(machines(arena)), frozenset(_unfinished(arena))
    arena.clear_faults()
    # Parallel requests arrive in any order, and a sample must be the same in every run.
    return Reference(story, via, tuple(sorted(kinds.seen)), deleted, down)


def with_fault(arena: Arena, reference: Reference, fault: Fault) -> list[str]:
    """Run the scenario with a fault and again without it, and return the problems."""
    reference.story.begin(arena)
    before = machines(arena)
    try:
        problems = [f"in trouble: {problem}" for problem in _in_trouble(arena, reference, fault)]
    except Endless as endless:
        problems = [f"in trouble: {endless}"]
    lost = set(before) - set(machines(arena)) - reference.deleted
    problems += [f"in trouble: {before[uuid]} was deleted" for uuid in sorted(lost)]
    problems += [f"in trouble: {problem}" for problem in broken_promises(arena.lab, {})]
    arena.pass_time(COMES_WITHIN_S.get(fault.do, 0.0))
    return problems + [f"afterwards: {problem}" for problem in _afterwards(arena, reference)]


def _in_trouble(arena: Arena, reference: Reference, fault: Fault) -> Iterator[str]:
    arena.lab.fault("on", **fault.options)
    arena.patience = PATIENCE.get(fault.do, 1.0)
    try:
        run = reference.story.run(arena, reference.via)
    finally:
        arena.patience = 1.0
    yield from wrong(run)
    if run.lab_s > LONGEST_LAB_S and fault.do not in PATIENCE:
        yield f"it took {run.lab_s / 3600:.1f} h"
    if not _CLUSTER_WIDE.search(str(fault.kind)):
        elsewhere = [
            node for node in _unfinished(arena) if node not in fault.kind.machine and node not in reference.down
        ]
        yield from (f"the VM of {node} does not run" for node in elsewhere)


def _afterwards(arena: Arena, reference: Reference) -> Iterator[str]:
    arena.clear_faults()
    _stop_tasks(arena.lab)
    arena.pass_time(SETTLED_S)
    run = reference.story.run(arena, reference.via)
    yield from wrong(run)
    if run.exit_code not in reference.story.ends_in:
        yield f"it ended with {run.exit_code}: {last_lines(run)}"
    arena.pass_time(SETTLED_S)
    yield from unsound(arena.lab)


def wrong(run: Ended) -> Iterator[str]:
    """Check the rules that a run must follow under any fault."""
    yield from never_said(run)
    if run.exit_code not in (0, 1, 3):
        yield f"exit code {run.exit_code}: {last_lines(run)}"
    for line, next_line in pairwise([*run.err.replace("\n       ", " ").splitlines(), ""]):
        if line.startswith("error: ") and not next_line.startswith("  "):
            yield f"no cure for: {line}"


def _stop_tasks(lab: Lab) -> None:
    """Stop hanging tasks, as a user would."""
    for node in lab.spec.nodes:
        for task in running_tasks(lab, node.name):
            lab.shell(node.name, f"pvesh delete /nodes/{node.name}/tasks/{task['upid']}")


def machines(arena: Arena) -> dict[str, str]:
    """The name of each VM by its system UUID."""
    vms = arena.lab.snapshot()["vms"].values()
    return {str(vm["config"].get("smbios1")): str(vm["config"].get("name")) for vm in vms}


def _unfinished(arena: Arena) -> list[str]:
    """Nodes without a running VM."""
    vms = arena.lab.snapshot()["vms"].values()
    running = {vm["node"] for vm in vms if vm["status"] == "running"}
    nodes = [node.name for node in arena.lab.spec.nodes]
    return [node for node in nodes if node not in running]
