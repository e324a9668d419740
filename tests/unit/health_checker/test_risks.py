"""What deleting or rebuilding a VM would affect, and whether a single-disk VM can take its k3s data along."""

from dataclasses import dataclass
from types import SimpleNamespace

import pytest

from homelab.errors import Problem
from homelab.health_checker.risks import RiskAssessor
from homelab.model import DeletionRisks, K3sFacts, PreservedSettings, Verdict
from homelab.model.history import Rebuild
from homelab.model.settings import Operation, Request, Role, VmRequest
from homelab.planning.guards.rules import evaluate_guards
from homelab.planning.specification.data_disk import OPTIONS
from homelab.state import vm_notes
from homelab.state.journal import BOOTSTRAPPING, record_deletion
from unit.builders import (
    LONG_UP,
    NOW,
    OTHER_UUID,
    STOPPED,
    UUID,
    agent_node,
    config,
    k3s_cluster,
    k3s_node,
    node_config,
    node_facts,
    past,
    servers,
    vm,
)
from unit.contexts import context
from unit.observing import NO_ANSWER, NO_K3S, Asked
from unit.proxmox_reads import ProxmoxReads, start_task

NAME = "k3s-vm-pve1"
OS_DISK = "local-zfs:vm-107-disk-0"
DATA_DISK = {"scsi20": f"local-zfs:vm-107-disk-1,{OPTIONS}"}
AGENT_TAG = {"tags": "homelab;homelab-agent"}
SERVER_TAG = {"tags": "homelab;homelab-server"}
BEGUN = Rebuild(started_at=NOW, slot="scsi0", old_slot_value=OS_DISK, was_running=False)

REBUILD = VmRequest(Operation.REBUILD)
FORCE = VmRequest(Operation.REBUILD, force=True)
UNDO = VmRequest(Operation.UNDO)

WITH_AGENT = k3s_cluster(agent_node(NAME, is_started_as_agent=True), *servers(1))
NEVER_SEEN = K3sFacts(is_wanted=True, problem=Problem("k3s cannot be asked", "no route"))
ONLY_SERVER_DOWN = NEVER_SEEN._replace(known_servers=(UUID,))
OTHER_SERVER_DOWN = NEVER_SEEN._replace(known_servers=(OTHER_UUID,))
BOTH_SERVERS_DOWN = NEVER_SEEN._replace(known_servers=(UUID, OTHER_UUID))
LOST_SERVER = k3s_cluster(k3s_node(NAME, is_ready=False, not_ready_since=NOW), *servers(2))
RENAMED_SERVER = k3s_cluster(k3s_node("earlier-name", is_ready=False, not_ready_since=NOW), *servers(2))


@dataclass
class Host(ProxmoxReads):
    """A host whose storage may have lost disks. `lost_disks` is None if the token may not list them."""

    lost_disks: tuple[str, ...] | None = ()

    def missing_disks(self, _node, _vmid, volumes):
        return self.lost_disks and tuple(volume for volume in volumes if volume in self.lost_disks)

    def agent_interfaces(self, node, vmid):
        self._ask("agent", node, vmid)
        return ()


def make_assessor(found, cluster, *, request=REBUILD, block=None, volumes=(), entry=None, is_restore=False, **host):
    """Return an assessor. Only a deletion loses `volumes`, and `entry` writes to the journal."""
    pve = Host([found], **host)
    run = context(pve, config=config(block or node_config(), request=Request(vms={1: request}, is_restore=is_restore)))
    if entry:
        entry(run.journal)

    risks = SimpleNamespace(
        assess_deletion=lambda _vm, _cluster: DeletionRisks(data=volumes),
        assess_rebuild=lambda _vm, _cluster, **_options: DeletionRisks(),
    )
    pool = SimpleNamespace(node_of=lambda _uuid, _name: None)
    addresses = SimpleNamespace(last_known=lambda _vm, _cluster: ("192.0.2.99",))
    k3s = SimpleNamespace(last_facts=cluster, risks=risks, servers=pool, addresses=addresses, outvoted_servers=())
    return RiskAssessor(run, k3s)


def assess(values=None, cluster=WITH_AGENT, *, is_running=False, rebuild=None, facts=None, **setup):
    """Return the facts of a VM with its risks. By default, it is a stopped agent with a single disk."""
    found = vm(values) if is_running else vm(values, **STOPPED)
    if rebuild:
        found = vm_notes.as_if_saved(found, vm_notes.read(found.config)._replace(unfinished_rebuild=rebuild))
    verdict = Verdict.HEALTHY if is_running else Verdict.STOPPED
    node = node_facts(verdict, found, config=setup.get("block", node_config()))._replace(**facts or {})
    assessor = make_assessor(found, cluster, **setup)
    return assessor.of_node(node, cluster)


def situations(**rows):
    """Run a test for each named row, which has the arguments of `assess` and the expected result."""
    return pytest.mark.parametrize(("situation", "expected"), rows.values(), ids=list(rows))


def deletion_of(uuid):
    return lambda journal: record_deletion(journal, NAME, "pve1", PreservedSettings(107, uuid))


def restored_at(time):
    return (start_task(int(time), kind="qmrestore"),)


# --- deleting ----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("failing", "is_kept"), [({}, False), ({"present_config": NO_ANSWER}, True)])
def test_vm_is_kept_if_the_disks_that_it_has_until_its_next_start_are_unknown(failing, is_kept):
    found = vm(**STOPPED)
    assessor = RiskAssessor(context(ProxmoxReads([found], failing=failing)), Asked(NO_K3S))

    guards = assessor.reasons_against_deleting(found, "k3s-vm-pve1", NO_K3S)

    assert ["qm config 107 --current" in guard.cure for guard in guards] == [True] * is_kept


@pytest.mark.parametrize(
    ("name", "expected_name", "accepted_as"),
    [
        pytest.param(NAME, NAME, NAME, id="in-env"),
        pytest.param("old-node", "old-node", "107", id="without-a-block"),
        pytest.param("renamed", NAME, "107", id="named-differently-from-its-block"),
    ],
)
def test_loss_of_data_is_accepted_by_vmid_unless_env_has_the_name_of_the_vm(name, expected_name, accepted_as):
    found = vm({"name": name}, **STOPPED)
    assessor = make_assessor(found, WITH_AGENT, volumes=("db",))

    guards = assessor.reasons_against_deleting(found, expected_name, WITH_AGENT)

    (cure,) = (guard.cure for guard in guards if guard.protects_data)
    assert cure.endswith(f"delete-vm pve1 107 --allow-data-loss {accepted_as}")


# --- what a rebuild affects --------------------------------------------------------------------------------------


@situations(
    nothing_has_begun=({}, (OS_DISK,)),
    resumed_rebuild_lacks_the_force_that_began_it=({"rebuild": BEGUN}, ()),
    interrupted_deletion_has_destroyed_the_disk=({"entry": deletion_of(UUID)}, ()),
    creation_was_never_finished=({"values": {"tags": "homelab-unfinished"}}, ()),
    deletion_was_of_an_earlier_vm_with_that_name=({"entry": deletion_of(OTHER_UUID)}, (OS_DISK,)),
)
def test_missing_disk_counts_only_until_a_run_has_passed_the_guards(situation, expected):
    assert assess(lost_disks=(OS_DISK,), **situation).risk_assessment.attachments.missing_disks == expected


@pytest.mark.parametrize("volume", ["/dev/disk/by-id/usb-Disk-0:0", "none"])
def test_drive_that_is_on_no_storage_is_not_missing(volume):
    assert assess({"scsi1": volume}, lost_disks=(volume,)).risk_assessment.attachments.has_all_disks


def test_vm_that_was_never_finished_is_assessed_for_a_deletion():
    node = assess(facts={"verdict": Verdict.UNFINISHED}, volumes=("db",))

    assert (node.moves_data, node.risk_assessment.k3s_risks.data) == (False, ("db",))


@situations(
    creation_is_unfinished=({"cluster": NO_K3S}, True),
    owner_has_since_named_a_cluster_in_env=({"cluster": WITH_AGENT}, False),
    another_vm_is_the_first_server=({"cluster": NO_K3S, "values": {"smbios1": f"uuid={OTHER_UUID}"}}, False),
)
def test_vm_is_the_first_server_of_a_new_cluster(situation, expected):
    node = assess(entry=lambda journal: journal.note(BOOTSTRAPPING, uuid=UUID), **situation)

    assert node.risk_assessment.is_bootstrapping is expected


@situations(
    data_disk=({"values": DATA_DISK}, (True, ())),
    data_moves_to_a_data_disk=({}, (True, ())),
    new_role_makes_a_new_node_with_the_same_volumes=(
        {"values": DATA_DISK, "block": node_config(role=Role.SERVER)},
        (False, ()),
    ),
    data_stays_on_the_only_disk=({"request": UNDO}, (False, ("db",))),
)
def test_rebuild_keeps_the_node_and_its_volumes_only_with_a_data_disk(situation, expected):
    node = assess(volumes=("db",), **situation)

    assert (node.keeps_member, node.risk_assessment.k3s_risks.data) == expected


@situations(
    ordinary_vm=({}, True),
    it_joins_as_a_new_node=({"block": node_config(role=Role.SERVER)}, False),
    old_disk_is_missing=({"lost_disks": (OS_DISK,)}, False),
    old_disk_may_be_missing=({"lost_disks": None}, False),
    hotplug_is_off=({"values": {**DATA_DISK, "hotplug": "0"}}, False),
    protection_forbids_detaching_it_again=({"values": {**DATA_DISK, "protection": "1"}}, False),
    hotplug_is_untested_with_uefi=({"values": {**DATA_DISK, "bios": "ovmf"}}, False),
    single_disk_is_copied_by_its_own_migration=({"values": {}}, False),
    undo_installs_no_new_os=({"request": UNDO}, False),
)
def test_new_os_can_copy_directories_from_the_old_disk(situation, expected):
    assert assess(**{"values": DATA_DISK, **situation}).risk_assessment.may_copy_from_old_disk is expected


@situations(
    its_pods_may_be_writing_to_the_os_disk=({}, True),
    k3s_lists_the_directories=({"cluster": WITH_AGENT}, False),
    undo_installs_no_new_os=({"request": UNDO}, False),
    rebuild_has_passed_the_guards_before=({"rebuild": BEGUN}, False),
    new_node_has_the_guard_for_an_unreachable_cluster=({"block": node_config(role=Role.SERVER)}, False),
    rebuild_of_a_server_may_bring_k3s_back=({"values": {**DATA_DISK, **SERVER_TAG}}, False),
    it_hangs=({"failing": {"agent": NO_ANSWER}}, False),
    it_is_off_so_its_agent_is_not_asked=({"is_running": False}, False),
)
def test_data_of_a_working_agent_is_unknown_while_k3s_is_down(situation, expected):
    working_agent = {"values": {**DATA_DISK, **AGENT_TAG}, "cluster": NEVER_SEEN, "is_running": True}

    assert assess(**working_agent | situation).risk_assessment.k3s_risks.is_data_unknown is expected


# --- moving the data of a single-disk VM -------------------------------------------------------------------------


@situations(
    node_of_the_cluster=({}, True),
    it_has_a_data_disk_already=({"values": DATA_DISK}, False),
    undo_returns_to_the_old_disk=({"request": UNDO}, False),
    rebuild_as_a_new_node_has_begun=({"facts": {"past": past(unfinished_rebuild=BEGUN)}}, False),
    replacement_has_begun=({"facts": {"past": past(replacing=PreservedSettings(107, UUID))}}, False),
    it_is_no_node=({"cluster": k3s_cluster(*servers(1))}, False),
    unfinished_rollback_needs_it=({"cluster": NO_K3S, "is_restore": True}, True),
    restore_only_starts_it=({"cluster": NO_K3S, "is_restore": True, "request": VmRequest()}, False),
    env_states_the_address_of_a_server=(
        {
            "cluster": LOST_SERVER,
            "values": {"ipconfig0": "ip=dhcp"},
            "block": node_config(ip_config="ip=192.0.2.99/24"),
        },
        True,
    ),
    env_moves_a_server=(
        {
            "cluster": LOST_SERVER,
            "values": {"ipconfig0": "ip=dhcp"},
            "block": node_config(ip_config="ip=192.0.2.98/24"),
        },
        False,
    ),
    new_role_needs_a_new_node=({"block": node_config(role=Role.SERVER)}, False),
)
def test_single_disk_vm_takes_its_data_along_if_it_stays_the_same_node(situation, expected):
    assert assess(**situation).moves_data is expected


@situations(
    it_has_volumes=({}, True),
    it_may_have_volumes=({"volumes": None}, True),
    it_has_no_volumes=({"volumes": ()}, False),
    their_loss_is_accepted=({"request": FORCE._replace(allow_data_loss=True)}, False),
    it_must_not_be_started=({"values": {"tags": "homelab;homelab-keep"}}, False),
    its_disk_is_missing=({"lost_disks": (OS_DISK,)}, False),
    its_disk_may_still_be_there=({"lost_disks": None}, True),
)
def test_forced_rebuild_moves_data_only_to_save_volumes(situation, expected):
    assert assess(**{"request": FORCE, "volumes": ("db",), **situation}).moves_data is expected


def test_forced_rebuild_during_a_rollback_is_refused_for_its_true_reason():
    node = assess(AGENT_TAG, NO_K3S, request=FORCE, is_restore=True, lost_disks=(OS_DISK,))

    judged = evaluate_guards(node, NO_K3S, Request(vms={1: FORCE}, is_restore=True))

    assert ["a restore is unfinished" in guard.sentence for guard in judged.guards] == [True]
    assert [OS_DISK in guard.sentence for guard in judged.overridden_guards] == [True]


HANGS = {"is_running": True, "failing": {"agent": NO_ANSWER}}
MOVE_HAS_BEGUN = {"is_running": True, "request": VmRequest(), "facts": {"past": past(is_moving_data_for_rebuild=True)}}


@situations(
    stopped_server=({"cluster": ONLY_SERVER_DOWN, "request": VmRequest()}, True),
    stopped_vm_that_is_no_server=({"cluster": OTHER_SERVER_DOWN}, False),
    stopped_vm_of_unknown_role=({"cluster": NEVER_SEEN}, False),
    server_that_was_started_for_the_move=({"cluster": ONLY_SERVER_DOWN, **MOVE_HAS_BEGUN}, True),
    unknown_vm_that_was_started_for_the_move=({"cluster": NEVER_SEEN, **MOVE_HAS_BEGUN}, True),
    agent_that_was_started_for_the_move=({"cluster": OTHER_SERVER_DOWN, **MOVE_HAS_BEGUN}, False),
    hung_server=({"cluster": ONLY_SERVER_DOWN, **HANGS}, True),
    hung_vm_of_unknown_role=({"cluster": NEVER_SEEN, **HANGS}, True),
    hung_vm_that_is_tagged_as_an_agent=({"cluster": NEVER_SEEN, "values": AGENT_TAG, **HANGS}, False),
    hung_vm_that_is_no_server=({"cluster": OTHER_SERVER_DOWN, **HANGS}, False),
    hung_server_that_nobody_named=({"cluster": ONLY_SERVER_DOWN, "request": VmRequest(), **HANGS}, False),
    hung_vm_outside_a_working_cluster=({"cluster": k3s_cluster(*servers(1)), **HANGS}, False),
    server_whose_os_works=({"cluster": ONLY_SERVER_DOWN, "is_running": True}, False),
)
def test_vm_without_a_visible_node_takes_its_data_along_only_if_k3s_may_be_down_because_of_it(situation, expected):
    assert assess(**situation).moves_data is expected


JUST_RESTORED = {"facts": {"power": LONG_UP._replace(is_freshly_restored=True)}}
RESTORED_AND_STARTED = {"task_rows": restored_at(NOW + 60)}


@situations(
    never_restored=({}, True),
    just_restored=(JUST_RESTORED, False),
    restored_and_started=(RESTORED_AND_STARTED, False),
    restored_and_started_while_its_node_has_another_name=({"cluster": RENAMED_SERVER, **RESTORED_AND_STARTED}, False),
    restored_before_its_last_report=({"task_rows": restored_at(NOW - 3600)}, True),
    restored_before_k3s_noticed_its_silence=({"task_rows": restored_at(NOW - 60)}, False),
    tasks_are_unreadable=({"failing": {"tasks": NO_ANSWER}}, False),
    ready_again=({"cluster": k3s_cluster(k3s_node(NAME), *servers(2)), **RESTORED_AND_STARTED}, True),
    ready_before_k3s_stopped_answering=(
        {"cluster": BOTH_SERVERS_DOWN._replace(nodes=(k3s_node(NAME),)), **RESTORED_AND_STARTED},
        False,
    ),
    last_report_is_unknown=({"cluster": BOTH_SERVERS_DOWN, "task_rows": restored_at(NOW - 3600)}, False),
    only_server_has_nobody_to_contradict=({"cluster": ONLY_SERVER_DOWN, **JUST_RESTORED}, True),
    only_etcd_member=({"cluster": k3s_cluster(k3s_node(NAME)), **JUST_RESTORED}, True),
    untagged_agent=({"cluster": WITH_AGENT, **JUST_RESTORED}, True),
    agent_has_no_etcd_data=({"cluster": WITH_AGENT, "values": AGENT_TAG, **JUST_RESTORED}, True),
    other_servers_are_unknown=({"cluster": NEVER_SEEN, **HANGS, **RESTORED_AND_STARTED}, False),
)
def test_server_takes_its_data_along_unless_a_restore_may_have_made_its_etcd_data_stale(situation, expected):
    assert assess(**{"cluster": LOST_SERVER, **situation}).moves_data is expected
