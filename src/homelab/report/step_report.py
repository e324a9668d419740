"""The report of a command that runs as one step of another command."""

from homelab.errors import Problem
from homelab.report.report import Report
from homelab.runtime import activity


class StepReport(Report):
    """Shows progress and errors. Its plan, result and advice are for someone who has typed it, so they are logged."""

    def say_verbatim(self, text: str) -> None:
        self._log(text)

    def note(self, text: str, *, brief: str = "") -> None:  # noqa: ARG002
        self._log(text)

    def _print_cells(self, cells: tuple[tuple[str, str], ...], width: int | None) -> None:  # noqa: ARG002
        self._log("".join(text for text, _ in cells))

    def warn(self, problem: Problem | str, *_: str, **__: object) -> None:
        self._log(f"warning: {problem if isinstance(problem, str) else problem.text}")

    def _log(self, text: str) -> None:
        activity.transcript.info("%s", self._sanitize(text))
