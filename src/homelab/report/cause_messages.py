"""Prints the causes of an assessment."""

from collections.abc import Sequence

from homelab.model.assessment import Cause
from homelab.report.report import Report


def print_causes(report: Report, causes: Sequence[Cause], *, shows_details: bool = False) -> None:
    """Print each cause with its cure, and an empty line after the last."""
    for cause in causes:
        report.print_row((cause.text, "bold"))
        report.say_cure(cause.cure)
        if shows_details and cause.details:
            report.say("")
            report.say_cure(cause.details)
    if causes:
        report.say("")
