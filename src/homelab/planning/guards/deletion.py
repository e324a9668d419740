"""Decides whether `delete-vm` may delete a VM, given its guards and the user's options."""

from collections.abc import Iterator
from typing import NamedTuple

from homelab.errors import join_hints, run_hint
from homelab.model import Guard, VmFacts
from homelab.planning.guards.k3s import has_joined_k3s
from homelab.planning.guards.overrides import respected_by_allow_data_loss, respected_by_force_delete
from homelab.runtime.invocation import command

FORCE_HINT = "To delete the VM anyway, add --force."


class DeletionFacts(NamedTuple):
    """Everything that was read about a VM that the user wants to delete."""

    vm: VmFacts
    guards: tuple[Guard, ...]
    """The guards of Proxmox and k3s against any deletion. Options override some of them."""
    cluster_guards: tuple[Guard, ...]
    """The reasons why the cluster might not survive. No option overrides them."""
    is_cluster_known: bool
    has_left_k3s: bool
    """The VM was abandoned with its dead host, and has not joined again."""
    may_have_lost_volumes: bool
    """Its disks may hold volumes that the cluster lost when it was abandoned."""
    is_managed_node: bool = False
    """It is a node of this cluster, and has a block in `.env` that does not mark it as adopted."""
    may_be_stuck: bool = False
    """It has a block in `.env` and is running, but neither k3s nor its guest agent answers."""


def find_blockers(facts: DeletionFacts, *, is_forced: bool, accepts_data_loss: bool) -> tuple[Guard, ...]:
    """Return the reasons to refuse the deletion. The VM may be deleted only if there are none."""
    if facts.may_be_stuck and facts.cluster_guards:  # the other guards would suggest options that cannot help
        return (_stuck_guard(facts.vm), *facts.cluster_guards)

    guards = tuple(_list_guards(facts))
    if accepts_data_loss:
        guards = respected_by_allow_data_loss(guards)

    # A cluster guard that is not absolute would repeat what `guards` says, so it is left out of `reasons`.
    # It still blocks the deletion through `unforceable`.
    reasons = (*guards, *(guard for guard in facts.cluster_guards if guard.is_absolute))
    unforceable = tuple(dict.fromkeys((*respected_by_force_delete(reasons), *facts.cluster_guards)))
    if is_forced or not reasons:
        return unforceable
    if unforceable:  # --force would not help, so it is not suggested
        return reasons
    *others, last = reasons
    return (*others, last._replace(cure=join_hints(last.cure, FORCE_HINT)))


def _list_guards(facts: DeletionFacts) -> Iterator[Guard]:
    """Yield the guards that apply without any option, apart from the cluster guards."""
    vm = facts.vm
    if facts.has_left_k3s:
        yield from (guard for guard in facts.guards if not guard.protects_k3s)
        if facts.may_have_lost_volumes:
            yield _lost_volumes_guard(vm)
    else:
        yield from facts.guards
        if has_joined_k3s(vm) and not facts.is_cluster_known:
            yield _unknown_volumes_guard(vm)
    if not (vm.is_ours or facts.is_managed_node):
        why = "it lacks the tag homelab, so someone else may have created it"
        yield Guard(why, f"Check that {vm.vmid} is the right VM.")


def _stuck_guard(vm: VmFacts) -> Guard:
    rebuild = command("rebuild", vm.config.name.lower())
    cure = run_hint("To give it a fresh OS, and keep its k3s data and volumes, run:", rebuild)
    return Guard("it may hang or be stuck on boot, because its guest agent does not answer", cure)


def _lost_volumes_guard(vm: VmFacts) -> Guard:
    consent = command(f"delete-vm {vm.node} {vm.vmid} --allow-data-loss {vm.vmid}")
    why = "its disks may hold the volumes that were lost with its host"
    return Guard(why, run_hint("To accept the loss, run:", consent), protects_data=True)


def _unknown_volumes_guard(vm: VmFacts) -> Guard:
    consent = command(f"delete-vm {vm.node} {vm.vmid} --force --allow-data-loss {vm.vmid}")
    why = "homelab cannot check which volumes exist only on this VM"
    return Guard(why, run_hint("To accept their loss, run:", consent), protects_data=True)
