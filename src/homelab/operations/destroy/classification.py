"""Sorts the VMs of a Proxmox cluster by what `destroy` may do to them. Pure functions."""

from collections.abc import Collection, Sequence
from enum import Enum, auto
from typing import NamedTuple

from homelab.model import VmFacts
from homelab.operations.destroy import plan
from homelab.operations.destroy.scope import ExcludedVm, Setup, find_excluded


class VmKind(Enum):
    """What homelab has to do with a VM. Each VM is of exactly one kind."""

    CREATED = auto()
    """homelab created it. No other kind is ever deleted."""
    COPY = auto()
    """A user restored it from the backup of such a VM, or that cannot be ruled out."""
    JOINED = auto()
    """A user created it, and homelab has added its tags or notes."""
    CLONE = auto()
    """It has homelab's tags or notes only because it was cloned from another VM."""
    LOOKALIKE = auto()
    """It only has the tag `homelab`, or a name from `.env`."""
    UNRELATED = auto()


class VmGroups(NamedTuple):
    """The VMs for the fields of `DestroyInventory` with the same names. The guards have yet to judge `own`."""

    own: tuple[VmFacts, ...]
    copies: tuple[VmFacts, ...]
    others: tuple[VmFacts, ...]
    marked: tuple[VmFacts, ...]
    excluded: tuple[ExcludedVm, ...]


def classify(vm: VmFacts, names: Collection[str], *, may_be_copy: bool) -> VmKind:
    """Return the kind of a VM. `names` are the VM names in `.env`."""
    if plan.is_created_by_homelab(vm.config, names):
        return VmKind.COPY if may_be_copy else VmKind.CREATED
    if plan.changes_to_unmark(vm.config):
        return VmKind.CLONE if plan.is_clone(vm.config) else VmKind.JOINED
    return VmKind.LOOKALIKE if plan.looks_like_homelab(vm.config, names) else VmKind.UNRELATED


def group_vms(vms: Sequence[VmFacts], possible_copies: Collection[VmFacts], setup: Setup) -> VmGroups:
    """Classify each VM, set aside those that may belong to another setup, and group the rest by their kind."""
    names = {node.vm_name for node in setup.config.nodes}
    classified = [(vm, classify(vm, names, may_be_copy=vm in possible_copies)) for vm in vms]
    managed = [vm for vm, kind in classified if kind in (VmKind.CREATED, VmKind.JOINED)]
    excluded = tuple(find_excluded(managed, setup))
    left_alone = [excluded_vm.vm for excluded_vm in excluded]

    def select(*kinds: VmKind) -> tuple[VmFacts, ...]:
        return tuple(vm for vm, kind in classified if kind in kinds and vm not in left_alone)

    return VmGroups(
        own=select(VmKind.CREATED),
        copies=select(VmKind.COPY),
        others=select(VmKind.JOINED, VmKind.CLONE, VmKind.LOOKALIKE),
        # If any VM is excluded, clones keep their marks, because they may be clones of that VM.
        marked=select(VmKind.JOINED) if excluded else select(VmKind.JOINED, VmKind.CLONE),
        excluded=excluded,
    )
