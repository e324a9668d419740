"""Prints log records on the screen: warnings always, and everything else with --verbose."""

import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from homelab.runtime import activity

PrintLine = Callable[[str], None]


class _Printer(logging.Handler):
    """Passes homelab's warnings to `warn`, and other records with their time to `print_detail` if there is one."""

    def __init__(self, warn: PrintLine, print_detail: PrintLine | None) -> None:
        super().__init__()
        self._warn = warn
        self._print_detail = print_detail
        self.addFilter(lambda record: self is _printers[-1] and _is_unprinted(record))

    def emit(self, record: logging.LogRecord) -> None:
        is_own = record.name.partition(".")[0] == activity.PACKAGE_LOGGER
        if is_own and record.levelno >= logging.WARNING:
            self._warn(self.format(record))
        elif self._print_detail:
            time, _, text = activity.FORMATTER.format(record).partition(" ")
            self._print_detail(f"{time} {text}" if is_own else f"{time} {record.name}: {text}")


def _is_unprinted(record: logging.LogRecord) -> bool:
    """Return False for a record of the transcript, which must not be printed again. Steps are the exception."""
    return record.name == activity.steps.name or not record.name.startswith(activity.transcript.name)


_printers: list[_Printer | None] = [None]
"""The printers of the open blocks, innermost last. The None keeps the list from ever being empty."""


@contextmanager
def print_records(warn: PrintLine, print_detail: PrintLine | None) -> Iterator[None]:
    """Print log records inside the block. If such blocks are nested, only the innermost one prints."""
    printer = _Printer(warn, print_detail)
    _printers.append(printer)
    try:
        with activity.handle_records(printer):
            yield
    finally:
        _printers.remove(printer)
