"""What `destroy` removes apart from VMs and images, and when something else still needs it."""

from unittest.mock import call

import pytest

from homelab.clients.kubeconfig import DEFAULT_OUTPUT
from homelab.config.files import file_path, format_for_shell
from homelab.errors import ExitCode
from homelab.model import K3sFacts, KnownCluster, KnownServer
from homelab.model.settings import ApiToken, Secret
from homelab.operations import kubeconfig
from homelab.operations.destroy import inventory, local_files, workflow
from homelab.operations.destroy.local_files import Schedule
from homelab.planning.specification.vm_spec import DESCRIPTION
from homelab.state import destroyed
from homelab.state.records.destroy_progress import DestroyRecord, find_unfinished_destroy, record_destroy_start
from homelab.state.trust_store import ClusterStore
from support.changes import replace
from unit.builders import CONFIG, OTHER_UUID, STOPPED, UUID
from unit.operations.worlds import World, k3s_with_servers, numbered_vm

VM = numbered_vm(1, {"description": DESCRIPTION}, **STOPPED)
ADDRESS = "192.0.2.107"
NO_SCHEDULE = Schedule(is_active=lambda: False, remove=lambda _vmids: pytest.fail("there is no schedule to remove"))


@pytest.fixture
def world(request):
    world = World(request, inventory)
    world.pve.links["pve1"].call.return_value = []  # the API tokens
    return world


def write_env(world, *servers):
    file = world.home / ".env"
    file.write_text(f"K3S_EXISTING_NODE_IP={','.join(servers)}\n")
    return replace(CONFIG, file=file, k3s=replace(CONFIG.k3s, existing_servers=servers))


def destroy(context):
    return workflow.destroy(context, NO_SCHEDULE, confirmed_node="pve1")


@pytest.mark.parametrize(
    ("cluster", "record", "is_removed"),
    [
        pytest.param(k3s_with_servers(VM), None, True, id="cluster-ends"),
        pytest.param(k3s_with_servers(numbered_vm(2)), None, False, id="cluster-keeps-running"),
        pytest.param(
            K3sFacts(is_wanted=False),
            DestroyRecord(ending_uuids=frozenset({OTHER_UUID}), names=frozenset({VM.config.name})),
            False,
            id="env-has-a-new-vm-since-its-cluster-ended",
        ),
    ],
)
def test_servers_in_env_and_the_kubeconfig_are_removed_only_with_their_cluster(world, cluster, record, is_removed):
    world.pve.vms = [VM]
    world.set_cluster(cluster)
    context = world.context(write_env(world, ADDRESS))
    kubectl_file = kubeconfig.locate_default_file(context.config)
    kubectl_file.write("clusters: []\n", may_create=True)
    if record:
        record_destroy_start(context.journal, record)

    assert destroy(context) == ExitCode.OK

    assert (ADDRESS in context.config.file.read_text()) is not is_removed
    assert kubectl_file.path.exists() is not is_removed
    assert ("On this machine: ~/.kube/config" in world.read_output()) is is_removed


def test_env_without_servers_and_the_kubeconfig_of_the_user_are_left_alone_when_the_cluster_ends(world):
    world.pve.vms = [VM]
    world.set_cluster(k3s_with_servers(VM))
    world.point_kubectl_at(ADDRESS)

    assert destroy(world.context(write_env(world))) == ExitCode.OK

    assert (world.home / ".kube" / "config").exists()
    output = world.read_output()
    assert "~/.kube/config" not in output
    assert "Cleared" not in output


@pytest.mark.parametrize(
    ("record", "is_forgotten"),
    [
        pytest.param(DestroyRecord(ending_uuids=frozenset({UUID})), True, id="its-servers-were-deleted"),
        pytest.param(DestroyRecord(ending_uuids=frozenset({OTHER_UUID})), False, id="another-cluster-was-deleted"),
        pytest.param(None, False, id="nothing-was-deleted"),
    ],
)
def test_state_that_is_kept_forgets_the_cluster_only_if_destroy_has_ended_it(world, record, is_forgotten):
    (world.state_dir / "snapshots").mkdir()
    store = ClusterStore(world.state_dir)
    store.keep(KnownCluster(("0" * 64,), (KnownServer(VM.config.name, UUID, (ADDRESS,)),)))
    context = world.context()
    if record:
        record_destroy_start(context.journal, record)

    assert destroy(context) == ExitCode.OK

    assert (ClusterStore(world.state_dir).load() is None) is is_forgotten


@pytest.mark.parametrize("is_dry_run", [False, True])
def test_interrupted_cleanup_beside_the_vms_of_another_env_is_finished_except_by_a_dry_run(world, is_dry_run):
    world.pve.vms = [numbered_vm(1, {"name": "of-another-env", "tags": "homelab-unfinished"})]
    record_destroy_start(world.context().journal, DestroyRecord())

    assert destroy(world.context(is_dry_run=is_dry_run)) == ExitCode.OK

    assert destroyed.has_marker(world.state_dir) is not is_dry_run
    assert (find_unfinished_destroy(world.context().journal) is not None) is is_dry_run


@pytest.mark.parametrize("is_created_by_init", [True, False])
def test_token_is_deleted_although_nothing_else_is_left_if_init_created_it(world, is_created_by_init):
    link = world.pve.links["pve1"]
    link.uses_ssh = False
    link.call.return_value = [{"tokenid": "homelab"}]
    comment = "# API token made for this file; to remove it, on a node: pveum user token remove root@pam homelab"
    file = world.home / ".env"
    file.write_text(f"{comment if is_created_by_init else ''}\nAPI_TOKEN=root@pam!homelab=canary\n")
    token = ApiToken("root@pam", "homelab", Secret("canary"))

    assert destroy(world.context(replace(CONFIG, file=file, api=replace(CONFIG.api, token=token)))) == ExitCode.OK

    assert (call("DELETE", "/access/users/root@pam/token/homelab") in link.call.mock_calls) is is_created_by_init
    assert "which `init` did not create" not in world.read_output()


@pytest.mark.parametrize("is_cluster_gone", [True, False])
def test_exported_kubeconfig_is_offered_for_deletion_only_if_its_cluster_is_gone(world, is_cluster_gone):
    world.patch.chdir(world.home)
    path = file_path(DEFAULT_OUTPUT)
    path.parent.mkdir(exist_ok=True)
    path.touch()

    kept = local_files.list_kept_files(CONFIG, is_cluster_gone=is_cluster_gone)

    assert (format_for_shell(path) in kept) is is_cluster_gone
