"""The only place where tests import homelab's entry points, as functions that return the exit code."""

from __future__ import annotations

from collections.abc import Callable, Mapping


def commands() -> Mapping[str, Callable[..., int]]:
    """`python -m homelab.main`, `scripts/delete_vm.py` and the schedule's agent. Each takes arguments and a `clock`."""
    from homelab.cli import app
    from homelab.cli.commands.schedule import agent
    from homelab.main import main

    def delete_vm(arguments, **options):
        return app.main(["delete-vm", *arguments], prog="scripts/delete_vm.py", **options)

    def run_agent(arguments, clock):
        return agent.main(list(arguments), clock)

    return {"main": main, "delete_vm": delete_vm, "agent": run_agent}
