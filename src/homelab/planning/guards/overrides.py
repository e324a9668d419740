"""Which guards hold in spite of which option of the command line."""

from __future__ import annotations

from homelab.model import (
    Guard,
)
from homelab.model.settings import VmRequest


def not_overridden(found: tuple[Guard, ...], request: VmRequest) -> tuple[Guard, ...]:
    """Return the guards that still apply after the request's overrides."""
    left = respected_by_allow_data_loss(found) if request.allow_data_loss else found
    return respected_by_force_replace(left) if request.force else left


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
