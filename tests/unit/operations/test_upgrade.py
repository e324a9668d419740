"""What `upgrade` decides before it changes a node."""

from unittest.mock import DEFAULT

import pytest

from homelab.changes.manager import ChangeManager
from homelab.errors import NodeFailed
from homelab.k3s_manager.backup import safety
from homelab.k3s_manager.service.download import ReleaseDownloader
from homelab.k3s_manager.service.transaction import Transaction
from homelab.model import Resources
from homelab.model.change import Change, Impact
from homelab.operations import upgrade
from homelab.state import journal
from homelab.state.records import pod_probes
from homelab.state.records.upgrade_progress import find_last_upgrade, record_upgrade_start
from support.changes import replace
from unit.k3s_machines import OLD, PATCH, Cluster
from unit.reported import FAILED, HEALTHY, plan

FUTURE = "v1.98.1+k3s1"
AFTER_FUTURE = "v1.99.1+k3s1"


class ClusterWithoutVms(Cluster):
    def open_context(self, state_dir, **changes):
        context = super().open_context(state_dir, **changes)
        context.pve.resources.return_value = Resources(guests=())
        return replace(context, config=replace(context.config, nodes=()))


@pytest.fixture
def cluster(mocker):
    """A cluster without VMs, whose releases need no download."""
    downloader = mocker.patch.multiple(ReleaseDownloader, autospec=True, newest=DEFAULT, check=DEFAULT, bring=DEFAULT)
    downloader["newest"].return_value = {"v1.34": OLD, "v1.98": FUTURE, "v1.99": AFTER_FUTURE}
    return ClusterWithoutVms()


def test_upgrade_without_a_cluster_names_the_missing_key(cluster, tmp_path):
    with pytest.raises(NodeFailed, match="K3S_EXISTING_NODE_IP is not set"):
        upgrade.upgrade_cluster(cluster.open_context(tmp_path, existing_servers=()), "", assume_yes=True)


def test_dry_run_with_nothing_to_upgrade_neither_uncordons_nor_probes(cluster, tmp_path, capsys):
    context = cluster.open_context(tmp_path, is_dry_run=True)
    cluster.agent.is_cordoned = True
    context.journal.note(journal.CORDONED, uuid=cluster.agent.uuid)
    pod_probes.record_due(context.journal, cluster.agent.uuid)

    assert upgrade.upgrade_cluster(context, "", assume_yes=False) == 0
    assert f"All nodes already run k3s {OLD}." in capsys.readouterr().out
    assert all("kubectl get" in line for line in cluster.server.commands if "kubectl" in line)
    assert cluster.agent.commands == []


def test_release_that_is_newer_than_the_table_of_removals_gets_a_warning(cluster, tmp_path):
    for machine in cluster.machines:
        machine.running = FUTURE
    context = cluster.open_context(tmp_path, is_dry_run=True)

    assert upgrade.upgrade_cluster(context, "v1.99", assume_yes=False) == 0
    assert any("not checked for settings that Kubernetes v1.99 removed" in one for one in context.report.warnings)


def test_no_release_is_installed_if_the_corrected_flags_cannot_be_applied(cluster, tmp_path, mocker):
    context = cluster.open_context(tmp_path)
    record_upgrade_start(context.journal, tmp_path / "backup.tar", PATCH, {"server": OLD, "agent": OLD})
    correction = Change("K3S_SERVER_ARGS", "k3s flags", "--old", "--new", Impact.K3S_RESTART)

    def fail(*_):
        context.report.add([FAILED])
        return False

    mocker.patch.object(
        ChangeManager, "check", autospec=True, return_value=plan(HEALTHY._replace(changes=(correction,)))
    )
    mocker.patch.object(ChangeManager, "apply", autospec=True, side_effect=fail)
    mocker.patch.object(safety, "take_safety_backup", autospec=True, return_value=tmp_path / "backup.tar")
    install = mocker.patch.object(Transaction, "install_release", autospec=True)

    assert upgrade.upgrade_cluster(context, PATCH, assume_yes=True) == 1
    assert FAILED in context.result.outcomes
    assert not find_last_upgrade(context.journal).is_finished
    install.assert_not_called()
