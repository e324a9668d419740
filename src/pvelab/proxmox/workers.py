"""Proxmox tasks: workers that have a UPID and a log, and run in simulated time."""

from __future__ import annotations

import re
from collections.abc import AsyncGenerator, Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from functools import partial
from math import inf

from pvelab.proxmox.responses import ApiError, Caller
from pvelab.proxmox.state import Node, Task, TaskFault, World

POLL_S = 0.5
LOCK_TIMEOUT_S = 10.0
STUCK_LOOK_S = 5.0
CUT_OFF = "unexpected status"
"""What is read as the end of a task whose log breaks off. Source: pve-common, Tools.pm, upid_read_status."""
_task_fault: ContextVar[TaskFault | None] = ContextVar("task_fault", default=None)
UPID = re.compile(
    r"UPID:(?P<node>[A-Za-z0-9][A-Za-z0-9-]*):(?P<pid>[0-9A-F]{8}):(?P<pstart>[0-9A-F]{8,9}):"
    r"(?P<starttime>[0-9A-F]{8}):(?P<type>[^:\s]+):(?P<id>[^:\s]*):(?P<user>[^:\s]+):"
)

Steps = AsyncGenerator[float, None]
Worker = Callable[[Task], Steps]
"""What a task does: an asynchronous generator that yields the lab seconds its next step takes.

It fails by raising ApiError, whose reason becomes the exit status.
"""


@dataclass(frozen=True, slots=True)
class Job:
    """What kind of task, on which node, for whom; and the VM whose configuration it keeps locked meanwhile."""

    node: Node
    type: str
    id: str
    caller: Caller
    vmid: int = 0


class Interrupted(ApiError):
    """The task was stopped by somebody."""

    def __init__(self) -> None:
        super().__init__(500, "received interrupt")


@contextmanager
def with_task_fault(task_fault: TaskFault | None) -> Iterator[None]:
    """Apply a `TaskFault` to the tasks that start within this block."""
    before = _task_fault.set(task_fault)
    try:
        yield
    finally:
        _task_fault.reset(before)


async def begin(world: World, job: Job, worker: Worker) -> str:
    """Start a task and return its UPID. Steps that take no time run before this returns."""
    task = _new_task(world, job)
    world.tasks[task.upid] = task
    await _Run(world, task, worker(task), job.vmid).start()
    return task.upid


def note_done(world: World, job: Job, *log: str) -> None:
    """Record a task that has already succeeded, with these lines in its log."""
    task = _new_task(world, job)
    task.log.extend((*log, "TASK OK"))
    task.endtime, task.exitstatus = int(world.clock.now()), "OK"
    world.tasks[task.upid] = task


async def wait(world: World, upid: str) -> Task:
    """Wait in simulated time until a task has ended."""
    task = world.tasks[upid]
    while task.is_running:
        await world.clock.sleep(POLL_S)
    return task


async def carry_out(world: World, node: Node, vmid: int, steps: Steps, patience_s: float = inf) -> None:
    """Do the synchronous work of a call, with the VM's configuration locked. Raises ApiError.

    The work ends if the node goes down. After `patience_s`, the caller gets a timeout and the work continues.
    """
    await until_free(world, vmid)
    world.held.add(vmid)
    is_left_alone = False
    try:
        async for delay_s in steps:
            if delay_s > patience_s:
                await world.clock.sleep(patience_s)
                is_left_alone = True
                _finish_in_background(world, node, vmid, steps, delay_s - patience_s)
                raise ApiError(596, "Connection timed out", has_body=False)
            patience_s -= delay_s
            await world.clock.sleep(delay_s)
            if not node.is_up:
                raise ApiError(595, "Connection refused", has_body=False)
    finally:
        if not is_left_alone:
            world.held.discard(vmid)


def _finish_in_background(world: World, node: Node, vmid: int, steps: Steps, delay_s: float) -> None:
    """Finish a call's work in the background, and discard its result."""

    async def next_step() -> None:
        try:
            if node.is_up:
                _finish_in_background(world, node, vmid, steps, await anext(steps))
                return
        except (StopAsyncIteration, ApiError):
            pass
        world.held.discard(vmid)

    world.clock.after(delay_s, next_step)


async def until_free(world: World, vmid: int) -> None:
    """Wait until no task holds a VM's configuration. Raises ApiError after 10 s."""
    waited_s = 0.0
    while vmid in world.held:
        if waited_s >= LOCK_TIMEOUT_S:
            raise ApiError(500, _not_free(vmid))
        await world.clock.sleep(POLL_S)
        waited_s += POLL_S


def interrupt(task: Task) -> None:
    """Stop a running task; it ends at its next step."""
    task.interrupted = task.is_running


def interrupt_now(task: Task) -> None:
    """Stop a running task, however long its current step would take."""
    interrupt(task)
    if task.wake:
        task.wake()


def cut_off(world: World, task: Task) -> None:
    """Kill a task, as a power cut does. Its file locks are released, its partial work remains, and its log ends."""
    if task.is_running:
        _end(world, task, CUT_OFF)
        if task.id.isdigit():
            world.held.discard(int(task.id))


def _end(world: World, task: Task, status: str) -> None:
    task.endtime, task.exitstatus = int(world.clock.now()), status
    on_end, task.on_end, task.wake = task.on_end, None, None
    if on_end:
        on_end()


def upid_fields(upid: str) -> dict[str, str] | None:
    """The parts of a UPID, or None if it is not one."""
    match = UPID.fullmatch(upid)
    return match.groupdict() if match else None


def _not_free(vmid: int) -> str:
    return f"can't lock file '/var/lock/qemu-server/lock-{vmid}.conf' - got timeout"


def _new_task(world: World, job: Job) -> Task:
    now = world.clock.now()
    while True:
        pid = world.random.randrange(1000, 4_000_000)
        pstart = int(max(0.0, now - job.node.booted_at) * 100) & 0xFFFFFFFF
        upid = (
            f"UPID:{job.node.hostname}:{pid:08X}:{pstart:08X}:{int(now):08X}:{job.type}:{job.id}:{job.caller.authid}:"
        )
        if upid not in world.tasks:
            return Task(
                upid=upid,
                node=job.node.hostname,
                pid=pid,
                pstart=pstart,
                starttime=int(now),
                type=job.type,
                id=job.id,
                user=job.caller.user,
                tokenid=job.caller.token,
                task_fault=_task_fault.get(),
            )


@dataclass(slots=True, eq=False)
class _Run:
    """A task under way."""

    world: World
    task: Task
    steps: Steps
    vmid: int
    waited_s: float = 0.0
    holds: bool = False
    planned_count: int = 0

    async def start(self) -> None:
        """Begin as soon as nobody else holds the VM's lock."""
        if self.vmid in self.world.held and self.waited_s >= LOCK_TIMEOUT_S:
            self._finish(_not_free(self.vmid))
        elif self.vmid in self.world.held:
            self.waited_s += POLL_S
            self.world.clock.after(POLL_S, self.start)
        else:
            self.holds = bool(self.vmid)
            if self.holds:
                self.world.held.add(self.vmid)
            await self._advance(None)

    def _plan(self, delay_s: float) -> None:
        """Plan the next step, in place of any that is planned."""
        self.planned_count += 1
        self.task.wake = partial(self._plan, 0.0)
        self.world.clock.after(delay_s, partial(self._next, self.planned_count))

    async def _next(self, number: int) -> None:
        if number != self.planned_count:
            return
        if not self.task.is_running:
            await self.steps.aclose()
            return
        task_fault = self.task.task_fault
        fault = self.world.hooks.task_fault(self.task) or (task_fault.failure if task_fault else "")
        if self.task.interrupted:
            await self._advance(Interrupted())
        elif task_fault and not fault:
            self._plan(STUCK_LOOK_S)
        else:
            await self._advance(ApiError(500, fault) if fault else None)

    async def _advance(self, error: ApiError | None) -> None:
        try:
            delay_s = await (self.steps.athrow(error) if error else anext(self.steps))
        except StopAsyncIteration:
            self._finish("")
        except ApiError as failure:
            self._finish(failure.as_text)
        else:
            self._plan(delay_s + self.world.hooks.task_delay_s(self.task))

    def _finish(self, failure: str) -> None:
        if self.holds:
            self.world.held.discard(self.vmid)
        if failure and not self.task.tokenid:
            self.task.log.append("")
        self.task.log.append(f"TASK ERROR: {failure}" if failure else "TASK OK")
        _end(self.world, self.task, failure or "OK")
