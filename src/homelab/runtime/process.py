"""Process setup, which runs before anything else is imported, and process exit."""

from __future__ import annotations

import gc
import os
import signal
import sys

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import NoReturn

STANDARD_FILES = (("stdin", "r"), ("stdout", "w"), ("stderr", "w"))
INTERRUPTED = 130
OBJECTS_UNTIL_COLLECTION = 100_000
"""Imports create many objects and no garbage. With Python's default of 700, collecting takes 10 % of a short run."""
RESERVED_STACK_SLOTS = 1 << 15
"""Python rounds this up to a block of 512 KiB. Half of it stays free, which is enough for a thousand frames."""


def set_up() -> None:
    """Make Ctrl-C exit immediately, until the work starts and installs its own signal handlers.

    Also reopen closed standard streams (`>&-`) on /dev/null. Otherwise the next file to be opened would get their
    descriptor and receive the output.
    """
    gc.set_threshold(OBJECTS_UNTIL_COLLECTION)
    for name, mode in STANDARD_FILES:
        if getattr(sys, name) is None:
            setattr(sys, name, open(os.devnull, mode, encoding="utf-8"))  # noqa: PTH123, SIM115
    if signal.getsignal(signal.SIGINT) is signal.default_int_handler:
        signal.signal(signal.SIGINT, _exit_interrupted)


def call_with_reserved_stack(function: Callable[[], int]) -> int:
    """Call the function with room for all its frames in one block of memory, and return its result.

    CPython keeps frames in blocks of 16 KiB, and unmaps a block as soon as it is empty. A loop that happens to run at
    the end of a block therefore maps and unmaps memory on every call. That can happen thousands of times while deeply
    nested imports compile regular expressions. An oversized frame makes Python allocate one large block instead.
    """

    def call() -> int:
        return function()

    call.__code__ = call.__code__.replace(co_stacksize=RESERVED_STACK_SLOTS)
    return call()


def _exit_interrupted(*_: object) -> None:
    try:
        os.write(2, b"warning: interrupted; run the command again to resume\n")
    finally:
        os._exit(INTERRUPTED)


def exit_now(code: int) -> NoReturn:
    """Flush the output and exit without Python's cleanup, which takes as long as a request to a node."""
    try:
        sys.stdout.flush()
    except BrokenPipeError:
        """The reader closed the pipe because it needs no more output."""
    except OSError as error:
        os.write(2, f"error: cannot write to standard output: {error.strerror}\n".encode())
        code = code or 1
    os._exit(code)
