"""Prints the causes of an assessment."""

import re
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from homelab.errors import REPAIR_STEP, join_hints, split_hints
from homelab.model.assessment import Cause
from homelab.report.report import Report

NUMBERED_STEP = re.compile(r"\d+\. ")


@contextmanager
def showing_causes(report: Report, causes: Sequence[Cause], *, shows_details: bool = False) -> Iterator[None]:
    """Print the causes and their cures above what the block prints, or below it if they have a procedure.

    A procedure may be higher than the terminal, and whatever followed it would push more of it out of sight.
    """
    is_last = any(map(_has_procedure, causes))
    if causes and not is_last:
        _print_causes(report, causes, shows_details=shows_details)
        report.say("")

    yield

    if is_last:
        report.say("")
        _print_causes(report, sorted(causes, key=_has_procedure), shows_details=shows_details)


def _has_procedure(cause: Cause) -> bool:
    """Return whether the cure has numbered steps, or those that repair a file system."""
    return any(NUMBERED_STEP.match(hint.text) or hint.text == REPAIR_STEP for hint in split_hints(cause.cure))


def _print_causes(report: Report, causes: Sequence[Cause], *, shows_details: bool) -> None:
    """Print each cause with its cure. A hint that several causes have is printed with the last of them."""
    for position, cause in enumerate(causes):
        later_hints = [hint for later in causes[position + 1 :] for hint in split_hints(later.cure)]
        report.print_row((cause.text, "bold"))
        report.say_cure(join_hints(*(hint for hint in split_hints(cause.cure) if hint not in later_hints)))
        if shows_details and cause.details:
            report.say("")
            report.say_cure(cause.details)
