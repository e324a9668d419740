"""Selects the guards that still apply despite each command-line override."""

from homelab.model import Guard
from homelab.model.settings import VmRequest


def apply_overrides(guards: tuple[Guard, ...], request: VmRequest) -> tuple[Guard, ...]:
    """Return the guards that still apply after the request's overrides."""
    remaining = respected_by_allow_data_loss(guards) if request.allow_data_loss else guards
    return respected_by_force_replace(remaining) if request.force else remaining


def respected_by_demotion(guards: tuple[Guard, ...]) -> tuple[Guard, ...]:
    """Return the guards that apply when a server is demoted: all except the one against leaving a single voter."""
    return tuple(guard for guard in guards if not guard.may_leave)


def respected_by_force_replace(guards: tuple[Guard, ...]) -> tuple[Guard, ...]:
    """Return the guards that --force-replace cannot override: absolute ones, such as a lock, and k3s guards."""
    return tuple(guard for guard in guards if guard.is_absolute or guard.protects_k3s)


def respected_by_force_delete(guards: tuple[Guard, ...]) -> tuple[Guard, ...]:
    """Return the guards that `delete_vm --force` cannot override: absolute and data guards.

    See also `cluster_loss_guards`.
    """
    return tuple(guard for guard in guards if guard.is_absolute or guard.protects_data)


def respected_by_allow_data_loss(guards: tuple[Guard, ...]) -> tuple[Guard, ...]:
    """Return the guards that --allow-data-loss cannot override: all except those that protect local data."""
    return tuple(guard for guard in guards if not guard.protects_data)
