"""What `destroy` keeps or cannot vouch for, when it looks at the VMs."""

import pytest

from homelab.model import DataDisk, DeletionRisks, K3sFacts, KnownCluster, KnownServer, PreviousOs, VmRow, VolumeRow
from homelab.model.proxmox import ABANDONED_NAME
from homelab.model.settings import ApiToken, Secret
from homelab.operations.destroy import inventory, messages
from homelab.operations.destroy.plan import changes_to_unmark
from homelab.planning.disruption.hazards import Evidence, Hazard
from homelab.planning.specification.vm_spec import DESCRIPTION
from homelab.state.records.destroy_progress import DestroyRecord, record_destroy_start
from homelab.state.trust_store import ClusterStore
from support.changes import replace
from unit.builders import CONFIG, OTHER_UUID, STOPPED, STORAGE, UUID, config, node_config
from unit.operations.worlds import NO_ANSWER, World, k3s_with_servers, numbered_vm, with_notes

OURS = {"description": DESCRIPTION}
KEPT = {**OURS, "tags": "homelab;homelab-keep"}
SERVER = {**OURS, "tags": "homelab;homelab-server"}
ADDED_DISK = {"scsi3": "local-zfs:vm-107-disk-3,size=1T"}
OF_ANOTHER_ENV = numbered_vm(3, {"name": "test", "tags": "homelab-unfinished"})
SILENT = K3sFacts(is_wanted=True, problem=NO_ANSWER.problem)
CLUSTER_A = KnownCluster(("a" * 64,))


@pytest.fixture
def world(request):
    world = World(request)
    world.pve.vms = [numbered_vm(1, OURS)]
    return world


def take(world, settings=CONFIG, **options):
    return inventory.take_inventory(world.context(settings, **options), world.k3s)


def list_reasons(found):
    return [guard.sentence for managed in found.staying for guard in managed.reasons]


def test_vm_that_homelab_created_is_deleted(world):
    found = take(world)

    assert [managed.vm.vmid for managed in found.vms_to_delete] == [107]
    assert found.is_complete


def test_vm_that_was_deleted_after_it_was_listed_leaves_nothing_to_do(world):
    world.pve.vanished = frozenset({107})

    assert take(world).is_empty


@pytest.mark.parametrize(
    ("read", "what"),
    [
        ("vm_config", "pve1: cannot read the host's VMs"),
        ("tasks", "cannot check whether VM k3s-vm-pve1 (vmid=107) is a copy of another VM"),
    ],
)
def test_vm_that_cannot_be_inspected_is_not_deleted_and_leaves_the_destroy_unfinished(world, read, what):
    world.pve.failing = {read: NO_ANSWER}

    found = take(world)

    assert [(problem.what, problem.cure) for problem in found.unread] == [(what, NO_ANSWER.cure)]
    assert not (found.vms_to_delete or found.is_complete)


def test_vm_on_an_unreached_host_is_kept_although_other_hosts_report_on_it(world):
    found = take(world, unreached={"pve1": NO_ANSWER.problem})

    assert list_reasons(found) == [str(NO_ANSWER)]
    assert not (found.vms_to_delete or found.copies)


def test_token_that_cannot_see_all_vms_does_not_prove_that_nothing_is_left(world):
    world.pve.vms = []
    world.pve.is_seeing_all = False
    token = ApiToken("root@pam", "homelab", Secret("secret"))

    found = take(world, replace(CONFIG, api=replace(CONFIG.api, token=token)))

    assert [problem.what for problem in found.unread] == ["some VMs may be hidden"]
    assert not found.is_empty


@pytest.mark.parametrize(
    ("listed", "vms", "ends_cluster"),
    [
        pytest.param(["192.0.2.5"], [], True, id="static address of a deleted VM"),
        pytest.param(["192.0.2.6"], [], True, id="last address of a deleted VM"),
        pytest.param(["192.0.2.5"], [numbered_vm(1, OURS)], True, id="VM that is deleted now"),
        pytest.param(["192.0.2.5"], [numbered_vm(1, KEPT)], False, id="VM that is kept"),
        pytest.param(["192.0.2.5", "192.0.2.7"], [], False, id="silent server outside Proxmox"),
        pytest.param([], [], False, id="no cluster"),
    ],
)
def test_silent_cluster_has_ended_if_only_deleted_vms_are_listed_as_its_servers(world, listed, vms, ends_cluster):
    world.pve.vms = vms
    servers = (KnownServer("k3s-vm-pve1", "uuid-1", ("192.0.2.6",)), KnownServer("pi", "uuid-2", ("192.0.2.7",)))
    ClusterStore(world.state_dir).keep(KnownCluster(("0" * 64,), servers))
    block = node_config(ip_config="ip=192.0.2.5/24,gw=192.0.2.1")
    settings = replace(config(block), k3s=CONFIG.k3s._replace(existing_servers=tuple(listed)))

    assert take(world, settings).ends_cluster is ends_cluster


def test_vm_in_an_unknown_power_state_is_kept(world):
    world.pve.vms = [numbered_vm(1, OURS, qmpstatus="io-error")]

    assert "VM was paused because it could not write to its disk (io-error)" in list_reasons(take(world))


def test_member_of_another_cluster_is_kept(world):
    world.k3s.risks.assess_deletion.return_value = DeletionRisks(other_cluster="0123456789ab")

    found = take(world)

    assert any("it is a member of another k3s cluster" in reason for reason in list_reasons(found))
    assert "--env FILE destroy" in "\n".join(messages.describe_inventory(found))


def test_summary_keeps_the_vms_of_an_unreadable_host_without_a_block_and_what_they_may_need(world):
    world.pve.vms = [numbered_vm(3, {"name": "web"})]
    del world.pve.links["pve3"]
    world.pve.failing = {"vm_status": NO_ANSWER}

    host, shared = messages.describe_excluded(take(world))

    assert host == "KEEP: the VMs on pve3: that host is not in .env, and its VMs cannot be read"
    assert shared.startswith("KEEP: the images, the API token and homelab's state")


def test_summary_keeps_the_volume_of_a_pod_and_does_not_list_it_among_the_disks(world):
    volume = "local-zfs:vm-9999-pvc-0f9f7a3e-1c1d-4f0e-9a68-9f2b8a6d1107"
    world.pve.vms = [numbered_vm(1, {**OURS, "scsi5": f"{volume},size=1G"})]

    lines = [line for line in messages.describe_inventory(take(world)) if volume in line]

    assert lines == [f"  KEEP: scsi5 {volume} (1 GiB), a k3s volume that stays on its storage"]


@pytest.mark.parametrize(
    ("values", "blocks"),
    [
        ({}, [node_config()]),
        ({**OURS, "name": "test", "tags": "homelab-unfinished"}, [node_config()]),
        (OURS, [node_config(vmid=900)]),
        (KEPT, [node_config()]),
        (OURS, [node_config(is_enabled=False)]),
    ],
    ids=["created-by-the-user", "not-in-env", "other-vmid", "tagged-to-keep", "disabled"],
)
def test_vm_that_only_resembles_one_to_delete_is_listed_as_kept(world, values, blocks):
    world.pve.vms = [numbered_vm(1, values)]

    found = take(world, config(*blocks))

    assert found.vms_to_delete == ()
    assert sum(line.startswith("KEEP: VM ") for line in messages.describe_inventory(found)) == 1


def test_vm_without_a_block_is_kept_on_a_disabled_host_although_another_host_is_enabled(world):
    world.pve.vms = [numbered_vm(1, {"name": "homelab-start-test", "tags": "homelab-unfinished"})]

    found = take(world, config(node_config(1, is_enabled=False), node_config(2)))

    assert list_reasons(found) == ["its node is disabled (NODE_ENABLED_1=0)"]


def test_container_and_vm_that_was_given_up_with_its_host_are_ignored(world):
    world.pve.vms = [numbered_vm(1, {"name": ABANDONED_NAME, "tags": "homelab-unfinished"})]
    world.pve.containers = [VmRow(200, "pve1", "k3s-vm-pve1", is_container=True)]

    found = take(world)

    assert found.is_empty
    assert not found.has_other_setups


def test_unreadable_vm_with_a_name_from_env_leaves_the_destroy_unfinished_on_any_host(world):
    world.pve.vms = [numbered_vm(3, {"name": "k3s-vm-pve1"})]
    del world.pve.links["pve3"]
    world.pve.failing = {"vm_status": NO_ANSWER}

    assert not take(world).is_complete


def test_vm_with_a_hazard_is_kept(world):
    world.hazards[Hazard.SHARED_DISK] = [Evidence("VM 900 uses its disk")]

    assert list_reasons(take(world)) == ["VM 900 uses its disk"]


@pytest.mark.parametrize(
    ("states", "going", "is_whole_cluster"),
    [
        ("up up up", [107, 108, 109], True),
        ("up up kept", [107, 108], False),
        ("up kept kept-off", [], False),
        ("up up kept kept-off", [107], False),
    ],
)
def test_servers_are_deleted_only_while_those_that_stay_keep_their_quorum(world, states, going, is_whole_cluster):
    servers = {
        number: numbered_vm(number, KEPT if "kept" in state else OURS, **STOPPED if "off" in state else {})
        for number, state in enumerate(states.split(), 1)
    }
    world.pve.vms = list(servers.values())
    world.set_cluster(k3s_with_servers(*servers.values()))

    found = take(world, config(*map(node_config, servers)))

    assert [managed.vm.vmid for managed in found.vms_to_delete] == going
    assert found.member_removal.is_whole_cluster is is_whole_cluster


def test_cluster_does_not_end_while_a_node_with_a_name_from_env_runs_outside_proxmox(world):
    world.set_cluster(k3s_with_servers(numbered_vm(1), numbered_vm(2)))

    assert not take(world, config(node_config(1), node_config(2))).member_removal.is_whole_cluster


def test_resumed_destroy_ignores_a_new_cluster_that_responds_in_place_of_the_ending_one(world):
    uuids = frozenset({numbered_vm(1).config.uuid})
    record_destroy_start(world.context().journal, DestroyRecord(ending_uuids=uuids, uuids=uuids))
    world.set_cluster(k3s_with_servers(numbered_vm(1, {"smbios1": f"uuid={OTHER_UUID}"})))

    found = take(world)

    assert (found.k3s.nodes, found.member_removal.is_whole_cluster) == ((), True)


def test_running_copy_of_a_stopped_server_does_not_count_for_the_quorum(world):
    original = with_notes(numbered_vm(3, KEPT, **STOPPED), data_disk=DataDisk("local-zfs:vm-109-disk-1", 0))
    copy = numbered_vm(3)._replace(vmid=900, config=original.config)
    servers = [numbered_vm(1, OURS), numbered_vm(2, KEPT), original]
    world.pve.vms = [*servers, copy]
    world.set_cluster(k3s_with_servers(*servers))

    found = take(world, config(*map(node_config, (1, 2, 3))))

    assert (found.vms_to_delete, [vm.vmid for vm in found.copies]) == ((), [900])


def test_rebuilt_vm_of_the_user_keeps_the_location_of_its_old_os(world):
    old, deleted = (PreviousOs(f"local-zfs:vm-107-disk-{number}", "50G", number) for number in (3, 4))
    world.pve.vms = [with_notes(numbered_vm(1, {"unused0": old.volume}), replaced_systems=(old, deleted))]

    found = take(world)

    notes = changes_to_unmark(found.marked[0].config)["description"]
    assert (old.volume in notes, deleted.volume in notes) == (True, False)
    assert f"Its previous OS is on {old.volume}" in "\n".join(messages.describe_inventory(found))


def with_listed_server():
    block = node_config(ip_config="ip=192.0.2.5/24,gw=192.0.2.1")
    return replace(config(block), k3s=CONFIG.k3s._replace(existing_servers=("192.0.2.5",)))


@pytest.mark.parametrize(
    ("vms", "cluster"),
    [
        pytest.param([], k3s_with_servers(numbered_vm(2)), id="another-server-responds"),
        pytest.param([OF_ANOTHER_ENV], SILENT, id="vm-of-another-env-may-be-a-server"),
    ],
)
def test_cluster_may_outlive_its_only_listed_server(world, vms, cluster):
    world.pve.vms = vms
    world.set_cluster(cluster)

    assert not take(world, with_listed_server()).ends_cluster


def test_vm_of_the_user_that_still_has_homelabs_tag_leaves_something_to_do(world):
    world.pve.vms = [numbered_vm(1, {"tags": "homelab-agent"})]

    assert not take(world).is_empty


@pytest.mark.parametrize(
    ("vms", "failing", "file_count"),
    [
        pytest.param([], {}, 1, id="no-other-setup"),
        pytest.param([OF_ANOTHER_ENV], {}, 0, id="vm-of-another-env"),
        pytest.param([OF_ANOTHER_ENV], {"vm_status": NO_ANSWER}, 0, id="unreadable-host-without-a-block"),
    ],
)
def test_images_are_deleted_only_if_no_other_setup_may_need_them(world, vms, failing, file_count):
    world.pve.vms = vms
    world.pve.failing = failing
    del world.pve.links["pve3"]
    world.pve.storages = lambda _node: [STORAGE._replace(content=frozenset({"import"}), is_shared=True)]
    world.pve.storage_content = lambda *_: [VolumeRow("nas:import/noble-0123456789ab.qcow2", "import", 1, None)]

    assert len(take(world).files) == file_count


def test_resumed_destroy_still_sees_the_nodes_that_its_own_cluster_has_gained(world):
    record_destroy_start(world.context().journal, DestroyRecord(ending_uuids=frozenset({UUID})))
    world.set_cluster(k3s_with_servers(numbered_vm(1), numbered_vm(2)))

    assert not take(world).member_removal.is_whole_cluster


def test_token_that_sees_all_vms_proves_that_nothing_is_left(world):
    world.pve.vms = []
    token = ApiToken("root@pam", "homelab", Secret("secret"))

    assert take(world, replace(CONFIG, api=replace(CONFIG.api, token=token))).is_empty


def test_lock_of_a_stopped_vm_is_given_as_a_reason_once(world):
    world.pve.vms = [numbered_vm(1, OURS, lock="backup", **STOPPED)]

    assert list_reasons(take(world)) == ["it is locked (backup)"]


def test_disk_that_the_user_has_added_does_not_keep_the_vm(world):
    world.pve.vms = [numbered_vm(1, OURS | ADDED_DISK)]

    assert len(take(world).vms_to_delete) == 1


@pytest.mark.parametrize(
    ("values", "suggests_force"),
    [
        pytest.param({}, [True], id="only-snapshots"),
        pytest.param({"protection": "1"}, [False, True], id="force-does-not-override-protection"),
        pytest.param(ADDED_DISK, [False], id="force-would-delete-an-added-disk"),
    ],
)
def test_force_is_suggested_only_where_it_works_and_loses_no_more_than_destroy(world, values, suggests_force):
    world.pve.vms = [numbered_vm(1, OURS | values)]
    world.pve.has_snapshots = lambda *_: True

    (kept,) = take(world).staying

    assert ["--force" in guard.cure for guard in kept.reasons] == suggests_force


@pytest.mark.parametrize(
    ("ca_hash", "known", "is_ending", "is_kept"),
    [
        pytest.param("b" * 12, CLUSTER_A, False, True, id="notes-name-another-cluster"),
        pytest.param("a" * 12, CLUSTER_A, False, False, id="notes-name-this-cluster"),
        pytest.param("", CLUSTER_A, False, False, id="never-joined"),
        pytest.param("b" * 12, None, False, False, id="no-cluster-is-remembered"),
        pytest.param("b" * 12, CLUSTER_A, True, False, id="its-cluster-is-already-half-deleted"),
    ],
)
def test_notes_show_a_member_of_another_cluster_while_k3s_is_silent(world, ca_hash, known, is_ending, is_kept):
    world.pve.vms = [with_notes(numbered_vm(1, OURS), cluster_ca_hash=ca_hash)]
    world.k3s.cluster = known
    world.set_cluster(SILENT)
    if is_ending:
        record_destroy_start(world.context().journal, DestroyRecord(ending_uuids=frozenset({UUID})))

    found = take(world)

    assert len(found.own) == 1
    assert any("member of another k3s cluster" in reason for reason in list_reasons(found)) is is_kept


@pytest.mark.parametrize(
    ("values", "cluster", "data", "is_deleted"),
    [
        pytest.param(SERVER, k3s_with_servers(numbered_vm(1)), (), True, id="member-and-k3s-responds"),
        pytest.param(SERVER, SILENT, None, False, id="member-and-k3s-is-silent"),
        pytest.param(OURS, SILENT, (), True, id="never-joined"),
    ],
)
def test_only_a_member_needs_k3s_to_list_its_volumes_and_to_be_deleted(world, values, cluster, data, is_deleted):
    world.pve.vms = [numbered_vm(1, values)]
    world.set_cluster(cluster)

    (managed,) = take(world).own

    assert (managed.data, not managed.reasons) == (data, is_deleted)


@pytest.mark.parametrize(("nodeless_members", "is_deleted"), [((), True), (("gone-1", "gone-2"), False)])
def test_etcd_members_without_a_node_count_against_the_quorum_that_is_left(world, nodeless_members, is_deleted):
    world.pve.vms = [numbered_vm(1, SERVER), numbered_vm(2, KEPT), numbered_vm(3, KEPT)]
    world.set_cluster(k3s_with_servers(*world.pve.vms))
    world.k3s.risks.assess_deletion.return_value = DeletionRisks(nodeless_members=nodeless_members)

    assert bool(take(world, config(*map(node_config, (1, 2, 3)))).vms_to_delete) is is_deleted
