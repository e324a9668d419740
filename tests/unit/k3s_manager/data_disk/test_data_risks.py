"""Which directories of pods a rebuild would lose."""

from unittest.mock import Mock

import pytest

from homelab.errors import Unreachable
from homelab.guest.storage.fstab import FSTAB
from homelab.k3s_manager.data_disk.data_risks import DataRiskAssessor
from homelab.k3s_manager.workloads import local_data
from homelab.model import DeletionRisks
from support.fake_shell import FileShell
from unit.builders import NODE, STOPPED, agent_node, config, k3s_cluster, node_config, vm
from unit.contexts import context
from unit.k3s_manager.data_disk.machines import machine
from unit.k3s_manager.membership.test_k3s_draining import Cluster, with_host_path
from unit.vm_manager.one_vm import REBUILD, WITH_DATA_DISK, noted

A_FILE = {"/opt/app": "settings"}
ON_A_SHARE = {FSTAB: "nas:/opt /opt nfs defaults 0 0\n"}


def test_host_path_counts_as_data_if_the_vm_cannot_be_asked():
    servers = Mock(cluster=None, ask=Cluster([with_host_path("/opt/app", nodeName=NODE.vm_name)]).ask)
    guests = Mock(connect=Mock(side_effect=Unreachable("SSH to the VM", "no route")))
    report = Mock()
    assessor = DataRiskAssessor(context(None, report=report), servers, guests)

    risks = assessor.assess_rebuild(vm(), k3s_cluster(agent_node(NODE.vm_name)))

    assert ["/opt/app" in lost for lost in risks.data] == [True]
    report.note.assert_called_once_with("k3s-vm-pve1: assuming that all host paths hold data: SSH to the VM: no route")


@pytest.mark.parametrize(
    ("found", "may_copy_from_old_disk", "may_move", "is_drained"),
    [
        pytest.param(vm(WITH_DATA_DISK), False, True, True, id="running"),
        pytest.param(vm(**STOPPED), False, True, True, id="started-to-get-a-data-disk"),
        pytest.param(vm(WITH_DATA_DISK, **STOPPED), True, True, False, id="read-by-the-next-os"),
        pytest.param(vm(WITH_DATA_DISK, **STOPPED), False, False, True, id="unreadable"),
        pytest.param(noted(vm(WITH_DATA_DISK), unfinished_rebuild=REBUILD), False, True, False, id="resumed"),
    ],
)
def test_directory_is_either_moved_or_stays_a_risk(mocker, found, may_copy_from_old_disk, may_move, is_drained):
    paths = ("/opt/app",)
    read = mocker.patch.object(local_data, "read_deletion_risks", return_value=DeletionRisks(movable=paths))
    assessor = DataRiskAssessor(context(None), Mock([]), Mock([]))

    risks = assessor.assess_rebuild(found, k3s_cluster(), may_copy_from_old_disk=may_copy_from_old_disk)

    assert (assessor.host_paths_to_migrate(found), risks.movable) == ((paths, ()) if may_move else ((), paths))
    assert read.call_args.args[3].is_drained is is_drained


@pytest.mark.parametrize(
    ("found", "is_ready", "files", "is_dismissed"),
    [
        pytest.param(vm(), True, ON_A_SHARE, True, id="on-a-share"),
        pytest.param(vm(), True, A_FILE, False, id="a-file"),
        pytest.param(vm(), True, {"/opt/app/db": "only copy"}, False, id="has-data"),
        pytest.param(vm(), False, ON_A_SHARE, False, id="not-ready"),
        pytest.param(vm(**STOPPED), True, ON_A_SHARE, False, id="stopped"),
        pytest.param(noted(vm(), unfinished_rebuild=REBUILD), True, ON_A_SHARE, False, id="on-the-other-os-disk"),
    ],
)
def test_host_path_is_dismissed_only_if_the_working_os_of_that_vm_shows_no_data(found, is_ready, files, is_dismissed):
    servers = Mock(cluster=None, ask=Cluster([with_host_path("/opt/app", nodeName=NODE.vm_name)]).ask)
    guests = Mock(connect=lambda node, _vm: machine(files if node == NODE else ON_A_SHARE))
    assessor = DataRiskAssessor(context(None, config=config(node_config(2), NODE)), servers, guests)

    assessor.assess_rebuild(found, k3s_cluster(agent_node(NODE.vm_name, is_ready=is_ready)))

    assert ("/opt/app" in assessor.dismissed(found)) is is_dismissed


@pytest.mark.parametrize(("moved", "is_lost"), [((), True), (("/srv",), False)])
def test_volume_behind_a_symbolic_link_is_kept_only_if_the_link_is_on_the_data_disk(moved, is_lost):
    term = {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": [NODE.vm_name]}]}
    spec = {"local": {"path": "/srv/link/db"}, "nodeAffinity": {"required": {"nodeSelectorTerms": [term]}}}
    servers = Mock(cluster=None, ask=Cluster([], volumes=[{"metadata": {"name": "db"}, "spec": spec}]).ask)
    shell = FileShell()
    shell.run(["mkdir", "-p", "/srv/real"])
    shell.run(["ln", "-s", "/srv/real", "/srv/link"])
    found = noted(vm(WITH_DATA_DISK), host_paths=frozenset(moved))
    node = agent_node(NODE.vm_name, labels={"kubernetes.io/hostname": NODE.vm_name})
    assessor = DataRiskAssessor(context(None), servers, Mock(["connect"], connect=lambda *_: shell))

    risks = assessor.assess_rebuild(found, k3s_cluster(node))

    assert any("/srv/link/db depends on a symbolic link" in lost for lost in risks.data) is is_lost
    assert assessor.host_paths_to_migrate(found) == (() if is_lost else ("/srv/link/db",))
