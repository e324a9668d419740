"""Health findings as JSON, in the record of a scheduled run and in the answer of a schedule on another machine."""

from collections.abc import Mapping, Sequence
from typing import Any

from homelab.errors import Problem
from homelab.model import Severity
from homelab.model.health import HealthFinding, HealthKind
from homelab.model.notice import HEALTH_KINDS

MAX_FINDINGS = 200
MAX_TEXT_LENGTH = 2000
MAX_CURE_LENGTH = 20_000
"""A cure may have a command for each archive of several VMs."""


def format_findings(findings: Sequence[HealthFinding]) -> list[dict[str, str | bool]]:
    return [
        {
            "kind": finding.kind.value,
            "subject": finding.subject,
            "vm": finding.label,
            "what": finding.problem.what,
            "why": finding.problem.why,
            "cure": finding.problem.cure,
            "sequel": finding.sequel,
            "has_failed_restart": finding.has_failed_restart,
        }
        for finding in findings[:MAX_FINDINGS]
    ]


def parse_findings(rows: Sequence[Mapping[str, Any]]) -> tuple[HealthFinding, ...]:
    """Return the findings as warnings in printable text. Raises one of DAMAGED."""
    return tuple(map(_parse_finding, rows[:MAX_FINDINGS]))


def _parse_finding(row: Mapping[str, Any]) -> HealthFinding:
    subject = _parse_line(row["subject"])
    kind = HEALTH_KINDS.get(row["kind"])
    if kind is None:  # a later version has more checks
        kind = HealthKind.SCHEDULE_FAILS
        subject = f"{_parse_line(row['kind'])}/{subject}"
    problem = parse_problem(row["what"], row["why"], row["cure"])
    return HealthFinding(
        kind,
        subject,
        Severity.WARNING,
        problem,
        label=_parse_line(row["vm"]),
        sequel=_parse_line(row.get("sequel", "")),
        has_failed_restart=row.get("has_failed_restart") is True,
    )


def parse_problem(what: str, why: str, cure: str) -> Problem:
    """Return a problem of another machine in printable text. Its cure keeps its lines, so commands can be pasted."""
    return Problem(_parse_line(what), _parse_line(why), _parse_lines(cure))


def _parse_lines(text: str) -> str:
    return "\n".join(map(_parse_line, text[:MAX_CURE_LENGTH].split("\n")))


def _parse_line(text: str) -> str:
    return "".join(filter(str.isprintable, text[:MAX_TEXT_LENGTH].replace("\n", " ")))
