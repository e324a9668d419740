"""The verdict on a server whose Node or etcd data cannot be taken at its word."""

from unittest.mock import Mock

import pytest

from homelab.errors import Problem
from homelab.health_checker.vms import restored_servers
from homelab.model import Rebuild, Verdict
from homelab.planning.servers.restored_servers import Judgement, Way
from unit.builders import k3s_cluster, k3s_node, servers, vm
from unit.observing import NO_ANSWER, Asked, observed
from unit.proxmox_reads import NOW, ProxmoxReads
from unit.recorded import noted

NAME = "k3s-vm-pve1"
CLUSTER = k3s_cluster(k3s_node(NAME), *servers(2))


@pytest.mark.parametrize("error", [NO_ANSWER, ValueError("not a time")])
def test_ready_node_that_has_just_booted_is_believed_if_its_heartbeat_cannot_be_read(monkeypatch, error):
    monkeypatch.setattr(Asked.servers, "is_silent", Mock(side_effect=error), raising=False)

    found = observed(ProxmoxReads([vm(uptime_s=60)]), k3s=CLUSTER)

    assert found.verdict is Verdict.HEALTHY
    Asked.servers.is_silent.assert_called_once_with(NAME)


@pytest.mark.parametrize(("boot_id", "verdict"), [("3f5c", Verdict.UNFINISHED), ("", Verdict.UNKNOWN)])
def test_outvoted_server_resumes_its_rebuild_only_if_that_makes_it_a_new_node(monkeypatch, boot_id, verdict):
    judgement = Judgement(Way.REJOIN, (), {NAME: Problem("it may have the only current etcd data")})
    monkeypatch.setattr(restored_servers, "judge_servers", lambda *_: judgement)
    rebuild = Rebuild(NOW, "scsi0", "local-zfs:vm-107-disk-5,size=50G", was_running=True, boot_id=boot_id)
    pve = ProxmoxReads([vm({"tags": "homelab;homelab-unfinished", "description": noted(unfinished_rebuild=rebuild)})])
    pve.members = tuple

    found = observed(pve, k3s=CLUSTER)

    assert (found.verdict, found.has_stale_etcd_data) == (verdict, True)
