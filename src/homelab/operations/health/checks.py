"""The table of health checks. Each check is read-only, and lives beside its subject."""

from collections.abc import Callable, Iterable
from enum import IntEnum, auto
from typing import NamedTuple

from homelab.health_checker import pods
from homelab.health_checker.attached_os import find_noted_os_disks, find_other_os_disks
from homelab.health_checker.survey import Survey
from homelab.model.health import HealthFinding, HealthKind


class Tier(IntEnum):
    """Which commands make a check. A command also makes the checks of all tiers before its own."""

    ALL = auto()
    """`plan` and every run. Such a check adds no request to an idle run."""
    OFTEN = auto()
    """Scheduled runs, and runs that changed something. Such a check adds no SSH login to an idle run."""
    DAILY = auto()
    """One scheduled run a day."""
    ASKED = auto()
    """`status` and `doctor`."""


class Check(NamedTuple):
    """How to find the conditions of one kind, or of several that take the same requests."""

    kinds: tuple[HealthKind, ...]
    tier: Tier
    find: Callable[[Survey], Iterable[HealthFinding]]
    """Raises HomelabError if it cannot tell."""
    needs_k3s: bool = False
    """The check is skipped unless the cluster has responded."""


CHECKS: tuple[Check, ...] = (
    Check((HealthKind.PODS_CANNOT_START,), Tier.OFTEN, pods.find_stuck_nodes, needs_k3s=True),
    Check((HealthKind.POD_STRANDED,), Tier.OFTEN, pods.find_stranded_pods, needs_k3s=True),
    Check((HealthKind.OLD_OS_DISK_ATTACHED,), Tier.ALL, find_noted_os_disks),
    Check((HealthKind.OLD_OS_DISK_ATTACHED,), Tier.ASKED, find_other_os_disks, needs_k3s=True),
)
