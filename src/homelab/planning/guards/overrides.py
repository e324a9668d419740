"""Which guards hold in spite of which option of the command line."""

from __future__ import annotations

from homelab.model import (
    Guard,
)
from homelab.model.settings import Request


def not_overridden(found: tuple[Guard, ...], request: Request, number: int | None) -> tuple[Guard, ...]:
    """The guards that hold whatever the command line says about the node with this number."""
    left = respected_by_allow_data_loss(found) if number in request.data_loss else found
    return respected_by_force_replace(left) if number in request.forced else left


def respected_by_leaving(guards: tuple[Guard, ...]) -> tuple[Guard, ...]:
    """The guards that a server respects which is to be one no longer: all but that the other one would be alone."""
    return tuple(guard for guard in guards if not guard.may_leave)


def respected_by_force_replace(guards: tuple[Guard, ...]) -> tuple[Guard, ...]:
    """The guards that --force-replace respects: template, protection, lock, and those of k3s."""
    return tuple(guard for guard in guards if guard.is_absolute or guard.is_of_k3s)


def respected_by_force_delete(guards: tuple[Guard, ...]) -> tuple[Guard, ...]:
    """The guards that `delete_vm --force` respects: template, protection, lock and local data. See also loss_guards."""
    return tuple(guard for guard in guards if guard.is_absolute or guard.is_data)


def respected_by_allow_data_loss(guards: tuple[Guard, ...]) -> tuple[Guard, ...]:
    """The guards that --allow-data-loss respects: all but those about local data."""
    return tuple(guard for guard in guards if not guard.is_data)
