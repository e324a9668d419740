"""Decides whether a scheduled run restarts a VM that does not answer over SSH. Pure."""

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from homelab.model import DAY_S, TAG_KEEP, K3sFacts, NodeFacts
from homelab.model.settings import Config, HungVm, Step, StoppedVm
from homelab.state.hangs import HangHistory

MIN_HANG_S = 20 * 60


class Hang(NamedTuple):
    """A VM that does not answer over SSH, and its circumstances. None means that a value could not be read."""

    node: NodeFacts
    k3s: K3sFacts
    history: HangHistory
    other_hung_vms: Sequence[str]
    has_quorum: bool
    has_active_task: bool | None
    unavailable_storages: Sequence[str] | None


def list_objections(hang: Hang, config: Config) -> Iterator[str]:
    """Yield each reason not to restart the VM now. The one that passes with time comes last."""
    yield from _check_policy(config)
    yield from _check_evidence(hang)
    yield from _check_claims(hang)
    yield from _check_safety(hang)
    if hang.history.since_restart_s is not None and hang.history.since_restart_s < DAY_S:
        yield "it was already restarted less than 24 hours ago"
    if hang.history.hung_for_s < MIN_HANG_S:
        yield f"it first gets {MIN_HANG_S // 60} minutes to recover"


def _check_policy(config: Config) -> Iterator[str]:
    policy = config.policy
    if blocker := config.find_blocker(Step.RESTART_HUNG):
        yield blocker.what
    if policy.hung_vm is HungVm.REPORT:
        yield "HUNG_VM=report"
    if policy.hung_vm is None and policy.stopped_vm is StoppedVm.KEEP:
        yield "STOPPED_VM=keep, and HUNG_VM is not set to restart"


def _check_evidence(hang: Hang) -> Iterator[str]:
    vm = hang.node.found
    if hang.other_hung_vms:
        names = ", ".join(hang.other_hung_vms)
        yield f"there is no response from {names} either, which suggests a network or storage fault"
    if not (hang.k3s.has_lost(vm) or (hang.k3s.problem and hang.k3s.is_only_server(vm))):
        yield "k3s does not confirm that its node is down"
    if not hang.history.has_agent:
        yield "no run on this machine has seen its guest agent, so it may only be unreachable"
    if not hang.node.is_silent:
        yield "it may only be unreachable from this machine, or still be booting"


def _check_claims(hang: Hang) -> Iterator[str]:
    vm = hang.node.found
    member = hang.k3s.node(hang.node.config.vm_name)
    if vm.status.is_ha_managed:
        yield "Proxmox HA manages it"
    if vm.status.lock:
        yield f"it is locked ({vm.status.lock})"
    if hang.has_active_task is not False:
        yield "a Proxmox task is running on it" if hang.has_active_task else "its Proxmox tasks cannot be read"
    if hang.node.downtime:
        yield "an earlier stop or restart was not finished"
    if TAG_KEEP in vm.config.tags:
        yield f"it has the tag {TAG_KEEP}"
    if member and member.is_cordoned and not hang.node.past.has_cordoned:
        yield "its k3s node is cordoned"


def _check_safety(hang: Hang) -> Iterator[str]:
    if not hang.has_quorum:
        yield "Proxmox has no quorum"
    if hang.node.has_stale_etcd_data:
        yield "its etcd data is stale"
    if hang.unavailable_storages is None:
        yield "the state of its storages cannot be read"
    for storage in hang.unavailable_storages or ():
        yield f"it may be waiting for storage {storage}, which is unavailable"
