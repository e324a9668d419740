"""The tool's commands as functions that return the exit code: the one place where tests take them from it."""

from __future__ import annotations

from collections.abc import Callable, Mapping


def commands() -> Mapping[str, Callable[..., int]]:
    """`python -m homelab.main` and `scripts/delete_vm.py`, each given its arguments and a `clock`."""
    from homelab.cli.commands import delete_vm
    from homelab.main import main

    return {"main": main, "delete_vm": delete_vm.main}
