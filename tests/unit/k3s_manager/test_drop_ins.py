"""A mistake in another file keeps k3s from being restarted only while k3s works."""

from unittest.mock import Mock

import pytest

from homelab.k3s_manager import K3sManager
from homelab.k3s_manager.cluster.k3s_config import CONFIG_FILE
from homelab.k3s_manager.cluster.server import REGISTRIES
from homelab.k3s_manager.drop_ins import DropInChange, DropInUpdater
from homelab.k3s_manager.service.transaction import Transaction
from homelab.model import Status, Verdict
from support.fake_shell import done
from unit.builders import agent_node, node_facts, vm
from unit.k3s_machines import Cluster


@pytest.mark.parametrize(("is_ready", "status"), [(True, Status.FAILED), (False, Status.CHANGED)])
def test_unparsable_file_holds_back_only_a_node_that_is_ready(tmp_path, monkeypatch, is_ready, status):
    cluster = Cluster()
    cluster.agent.answers = {REGISTRIES: done("mirrors: [\n")}
    context = cluster.open_context(tmp_path)
    k3s = K3sManager(context)
    k3s.data_disks.ensure_mounted = Mock(return_value=cluster.agent)
    monkeypatch.setattr(Transaction, "set_options", restart := Mock())
    texts = {f"{CONFIG_FILE}.d/50-homelab.yaml": "debug: true\n"}
    node = agent_node("agent", is_ready=is_ready)
    change = DropInChange(node_facts(Verdict.HEALTHY, vm()), node, texts, "K3S_AGENT_ARGS", lambda _: True)

    DropInUpdater(context, k3s).apply_all([change])

    (outcome,) = context.result.outcomes
    assert (outcome.status, REGISTRIES in outcome.why, restart.called) == (status, is_ready, not is_ready)
