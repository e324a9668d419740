"""The first and the last step of a printed procedure that a scheduled run must not get between. Pure."""

from homelab.errors import run_hint
from homelab.runtime.invocation import command


def suggest_pause() -> str:
    text = "If homelab is scheduled, turn that off now, so that no run gets between these steps:"
    return run_hint(text, command("schedule", "--off"))


def suggest_resuming(new_host: str = "") -> str:
    """Return the last step. Pass `new_host` to name the machine, as after the death of the schedule's own."""
    line = command("schedule --on", new_host) if new_host else command("schedule")
    return f"If you turned the schedule off, turn it on again with `{line}`."
