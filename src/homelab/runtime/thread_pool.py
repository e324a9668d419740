"""A thread pool that does not keep the program from ending."""

import threading
from collections.abc import Callable
from concurrent.futures import Executor, Future, wait
from contextlib import suppress
from contextvars import copy_context
from functools import partial
from queue import SimpleQueue
from types import TracebackType
from typing import ParamSpec, TypeVar

Parameters = ParamSpec("Parameters")
Result = TypeVar("Result")

INTERRUPTED_WAIT_S = 1.0
"""How long to wait for running tasks after Ctrl-C."""


class ThreadPool(Executor):
    """Like ThreadPoolExecutor, but after Ctrl-C it does not wait for tasks that hang.

    Ctrl-C can hit a thread just as its wait for a task ends. Python then releases a lock twice, and either that thread
    or the task's gets a RuntimeError. The pool treats both as the interruption that they are.
    """

    def __init__(self, max_workers: int = 32) -> None:
        self._max_workers = max_workers
        self._futures: list[Future[object]] = []
        self._tasks: SimpleQueue[Callable[[], None] | None] = SimpleQueue()
        self._idle = threading.Semaphore(0)
        self._threads = 0

    def submit(
        self, work: Callable[Parameters, Result], /, *args: Parameters.args, **kwargs: Parameters.kwargs
    ) -> Future[Result]:
        """Run `work` in the next idle thread, with a copy of the context variables; start a thread if none is idle."""
        future: Future[Result] = Future()
        context = copy_context()

        def run() -> None:
            if not future.set_running_or_notify_cancel():
                return
            try:
                finish = partial(future.set_result, context.run(work, *args, **kwargs))
            except BaseException as error:  # noqa: BLE001
                finish = partial(future.set_exception, error)
            with suppress(RuntimeError):
                finish()

        self._futures.append(future)  # type: ignore[arg-type]
        self._tasks.put(run)
        if not self._idle.acquire(blocking=False) and self._threads < self._max_workers:
            self._threads += 1
            threading.Thread(target=self._work, daemon=True).start()
        return future

    def _work(self) -> None:
        while task := self._tasks.get():
            task()
            self._idle.release()

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        hides_interruption = isinstance(error, RuntimeError) and isinstance(error.__context__, KeyboardInterrupt)
        is_interrupted = hides_interruption or isinstance(error, KeyboardInterrupt)
        if is_interrupted:
            for future in self._futures:
                future.cancel()
        wait(self._futures, INTERRUPTED_WAIT_S if is_interrupted else None)
        self.dismiss()
        if hides_interruption:
            raise KeyboardInterrupt from None

    def dismiss(self) -> None:
        """Let each thread end once the submitted tasks are done, without waiting for that."""
        for _ in range(self._threads):
            self._tasks.put(None)


def call_within(timeout_s: float, work: Callable[[], Result]) -> Result | None:
    """Return the result of `work`, or None if it takes longer in real time. It is not stopped, and may finish later."""
    pool = ThreadPool()
    future = pool.submit(work)
    pool.dismiss()
    return future.result() if wait([future], timeout_s).done else None
