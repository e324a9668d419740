"""The work that an earlier version has left unfinished."""

import pytest

from homelab.health_checker.unfinished import list_unfinished
from homelab.model import Plan
from homelab.state.journal import UPGRADING
from unit.builders import k3s_cluster, k3s_node
from unit.contexts import context


@pytest.mark.parametrize(
    ("is_ready", "unfinished"), [(False, ["the upgrade to k3s v1.34.1+k3s1 was interrupted"]), (True, [])]
)
def test_upgrade_by_version_1_8_1_counts_as_interrupted_while_a_node_is_not_ready(is_ready, unfinished):
    run = context(None)
    node = k3s_node("k3s-vm-pve1", is_ready=is_ready)
    run.journal.note(UPGRADING, file="backup.tar.gz", goal="v1.34.1+k3s1", releases={node.name: node.version})

    assert [work.what for work in list_unfinished(run, Plan((), k3s_cluster(node)))] == unfinished
