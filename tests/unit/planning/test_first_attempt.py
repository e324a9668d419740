"""Which VMs are restarted with corrected settings without a question, and which have no k3s data to protect."""

from typing import Any

import pytest

from homelab.errors import Problem
from homelab.model import Action, K3sFacts, Verdict, VmFacts
from homelab.model.settings import Operation, Request, VmRequest
from homelab.planning.first_attempt import takes_corrections
from homelab.planning.guards.k3s import data_migration_guards
from homelab.planning.specification.data_disk import OPTIONS
from homelab.state import vm_notes
from unit.builders import agent_node, k3s_cluster, node_facts, node_plan, vm

UNFINISHED = "homelab;homelab-unfinished"
NO_CLUSTER = K3sFacts(is_wanted=False)
UNREACHABLE = K3sFacts(is_wanted=True, problem=Problem("k3s is unreachable"))


def new_vm(tags: str = "homelab", *, is_silent: bool = False, **status: Any) -> VmFacts:
    values = {"tags": tags, "scsi20": f"local-zfs:vm-107-disk-1,{OPTIONS}"}
    record = vm_notes.read(vm(values).config)._replace(is_key_unseen=is_silent, is_data_disk_new=True)
    return vm({**values, "description": vm_notes.render_notes(record)}, **status)


def is_corrected(found: VmFacts, k3s: K3sFacts = NO_CLUSTER, **request: Any) -> bool:
    is_unfinished = "homelab-unfinished" in found.config.tags
    action, verdict = (Action.FINISH, Verdict.UNFINISHED) if is_unfinished else (Action.KEEP, Verdict.HEALTHY)
    return takes_corrections(node_plan(action, node_facts(verdict, found)), k3s, Request(**request))


@pytest.mark.parametrize(
    ("found", "k3s", "expected"),
    [
        pytest.param(new_vm(UNFINISHED, is_silent=True), NO_CLUSTER, True, id="silent"),
        pytest.param(new_vm(UNFINISHED, is_silent=True), UNREACHABLE, True, id="silent, so no member"),
        pytest.param(new_vm(is_silent=True), NO_CLUSTER, True, id="finished without a login"),
        pytest.param(new_vm(UNFINISHED), k3s_cluster(), True, id="could not join"),
        pytest.param(new_vm(UNFINISHED), k3s_cluster(agent_node("k3s-vm-pve1")), False, id="Ready"),
        pytest.param(new_vm(UNFINISHED), UNREACHABLE, False, id="may be Ready"),
        pytest.param(new_vm(), NO_CLUSTER, False, id="finished"),
        pytest.param(new_vm("homelab;homelab-agent", is_silent=True), NO_CLUSTER, False, id="tagged as a member"),
        pytest.param(new_vm(f"{UNFINISHED};homelab-keep"), NO_CLUSTER, False, id="kept"),
        pytest.param(new_vm(UNFINISHED, lock="backup"), NO_CLUSTER, False, id="locked"),
        pytest.param(new_vm(UNFINISHED, is_ha_managed=True), NO_CLUSTER, False, id="HA"),
    ],
)
def test_only_a_vm_that_is_not_in_service_is_corrected(found: VmFacts, k3s: K3sFacts, expected: bool) -> None:
    assert is_corrected(found, k3s) is expected


@pytest.mark.parametrize(
    "asked", [{"is_unattended": True}, {"is_restore": True}, {"vms": {1: VmRequest(Operation.REBUILD)}}]
)
def test_schedule_restore_and_rebuild_correct_nothing(asked: dict[str, Any]) -> None:
    assert not is_corrected(new_vm(UNFINISHED, is_silent=True), **asked)


@pytest.mark.parametrize(
    ("found", "is_guarded"),
    [
        pytest.param(new_vm(is_silent=True), False, id="never logged in"),
        pytest.param(new_vm(), True, id="unknown"),
        pytest.param(new_vm("homelab;homelab-server", is_silent=True), True, id="member"),
    ],
)
def test_unused_data_disk_blocks_a_rebuild_unless_there_can_be_no_k3s_data(found: VmFacts, is_guarded: bool) -> None:
    assert bool(data_migration_guards(found)) is is_guarded
