"""`forget-cluster` with a damaged record, with VMs that were never members, and with --json."""

import json

import pytest

from homelab.model import VmRow
from homelab.operations.forget_cluster import forget_cluster
from homelab.report import Report
from homelab.state.trust_store import ClusterStore
from support.changes import replace
from unit.builders import vm
from unit.k3s_machines import Cluster


@pytest.fixture
def context(tmp_path):
    return Cluster().open_context(tmp_path, existing_servers=())


def test_damaged_record_of_the_cluster_is_deleted(context, capsys):
    path = ClusterStore(context.state_dir).path
    path.write_text("{")

    assert forget_cluster(context, assume_yes=True) == 0
    assert not path.exists()
    assert "the file is damaged" in " ".join(capsys.readouterr().out.split())


def test_vm_that_was_never_a_member_is_not_changed(context):
    context.pve.cluster_vms.return_value = [VmRow(107, "pve1", "k3s-vm-pve1")]
    context.pve.vm_config.return_value = vm().config

    assert forget_cluster(context, assume_yes=True) == 0
    context.pve.set_vm.assert_not_called()


def test_json_is_the_only_output(context, capsys):
    forget_cluster(replace(context, report=Report(is_json=True)), assume_yes=True)

    result = json.loads(capsys.readouterr().out)
    assert (result["exit_code"], result["remembered"]) == (0, "none on this machine")
    assert result["answers"] == "none (K3S_EXISTING_NODE_IP is not set)"
