"""Sets keys in `.env` on behalf of an operation."""

from collections.abc import Mapping, Sequence
from pathlib import Path

from homelab.config import writer
from homelab.config.files import format_for_shell
from homelab.context import Context
from homelab.context.prompts import Prompter
from homelab.errors import NodeFailed, run_hint
from homelab.model.settings import Config
from homelab.runtime.decoding import NOT_UTF_8
from homelab.state.vm_notes import format_time


def format_lines(edits: Mapping[str, str]) -> list[str]:
    return [f"{key}={text}" for key, text in edits.items()]


def find_editable_file(config: Config, edits: Mapping[str, str]) -> Path | None:
    """Return `.env`, or None if there is none or the environment overrides one of these keys."""
    return None if any(map(writer.is_in_environment, edits)) else config.file


def write(context: Context, edits: Mapping[str, str], manual_hint: str = "Set these values yourself:") -> Path:
    """Set the keys, and return the path of the file's backup. Raise NodeFailed with the lines to set manually."""
    cure = run_hint(manual_hint, *format_lines(edits))
    file = find_editable_file(context.config, edits)
    if file is None:
        raise NodeFailed("cannot change the settings", "they come from environment variables", cure)
    try:
        return writer.set_keys(file, edits, format_time(context.clock.now()).replace(":", "-"))
    except (OSError, UnicodeDecodeError) as error:
        why = (error.strerror if isinstance(error, OSError) else None) or f"it {NOT_UTF_8}"
        raise NodeFailed(f"cannot write {file}", why, cure) from error


def offer(
    context: Context, edits: Mapping[str, str], question: str, lines: Sequence[str] = (), *, default: bool = True
) -> bool:
    """Ask whether to set the keys if that is possible, and return whether they were set. A failure is a warning."""
    prompter = Prompter(context.report)
    can_ask = prompter.can_prompt and not context.interruption.is_requested
    if not (
        can_ask and find_editable_file(context.config, edits) and prompter.agreed(lines, question, default=default)
    ):
        return False
    try:
        backup = write(context, edits)
    except NodeFailed as error:
        context.report.problem(error.problem, "warning")
        return False
    context.report.say(f"Updated .env (backup: {format_for_shell(backup)}).")
    return True
