"""The only place where tests import homelab's entry points, as functions that return the exit code."""

from __future__ import annotations

from collections.abc import Callable, Mapping


def commands() -> Mapping[str, Callable[..., int]]:
    """`python -m homelab.main` and `scripts/delete_vm.py`, each given its arguments and a `clock`."""
    from homelab.cli import app
    from homelab.main import main

    def delete_vm(arguments, **options):
        return app.main(["delete-vm", *arguments], prog="scripts/delete_vm.py", **options)

    return {"main": main, "delete_vm": delete_vm}
