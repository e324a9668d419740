"""The move that `status`, `init` and `recover` lead to when two of three servers share a host."""

from unittest.mock import Mock

import pytest

from homelab.clients.proxmox.client import Proxmox
from homelab.errors import NodeFailed
from homelab.model import TAG_SERVER, ClusterStatus, ProxmoxHost, Verdict, VmRow
from homelab.moves.crowded_servers import advise_move, describe_shared_host
from homelab.runtime.invocation import TYPED_AS
from unit.builders import config, k3s_cluster, k3s_node, node_config, node_facts, vm
from unit.contexts import context

RECOVERED, OTHER = "k3s-vm-pve3", "k3s-vm-pve2"


@pytest.mark.parametrize(
    ("hosts", "options", "advised"),
    [
        pytest.param((1, 2, 2), {}, (RECOVERED, "pve3", None), id="the recovered VM goes to the first free host"),
        pytest.param((1, 2, 2), {"among": ["pve4"]}, (RECOVERED, "pve4", None), id="only the host that is new"),
        pytest.param((1, 2, 2), {"refused": ["pve3"]}, (RECOVERED, "pve4", None), id="one host is unfit"),
        pytest.param((1, 2, 2), {"often_off": "pve3"}, (RECOVERED, "pve4", None), id="one host is often off"),
        pytest.param((1, 2, 2), {"refused": [RECOVERED]}, (OTHER, "pve3", None), id="one VM cannot move"),
        pytest.param((1, 2, 2), {"refused": [RECOVERED, OTHER]}, (RECOVERED, "pve3", "no way"), id="neither can"),
        pytest.param((1, 2, 2), {"online": 2}, None, id="no free host"),
        pytest.param((2, 2, 2), {}, None, id="one move is not enough"),
        pytest.param((1, 1, 2, 2), {}, None, id="two hosts need a move"),
        pytest.param((1, 2), {}, None, id="two servers are never safe"),
        pytest.param((1, 2, 3), {}, None, id="spread already"),
    ],
)
def test_move_is_advised_only_if_it_works_and_lets_the_cluster_survive_any_host(monkeypatch, hosts, options, advised):
    def plan_relocation(_context, node, host):
        if {node.config.vm_name, host.name} & set(options.get("refused", ())):
            raise NodeFailed("no way")

    monkeypatch.setattr("homelab.moves.crowded_servers.plan_relocation", plan_relocation)
    nodes = [
        node_facts(Verdict.HEALTHY, vm({"smbios1": f"uuid={number}"}, node=f"pve{host}"), number=number)
        for number, host in enumerate(hosts, start=1)
    ]
    cluster = k3s_cluster(*(k3s_node(node.config.vm_name, system_uuid=node.found.config.uuid) for node in nodes))
    members = tuple(ProxmoxHost(f"pve{n}", "", n <= options.get("online", 4), is_local=False) for n in (1, 2, 3, 4))
    settings = config(node_config(name=options.get("often_off", "pve9"), is_often_off=True))
    run = context(Mock(Proxmox), cluster=ClusterStatus(members, is_quorate=True), config=settings)

    advice = advise_move(run, nodes, cluster, options.get("among"))

    assert advised == (advice and (advice.vm_name, advice.host, advice.obstacle and advice.obstacle.what))


@pytest.mark.parametrize(
    ("hosts", "is_mentioned"), [((1, 2, 2), True), ((1, 2, 3), False), ((2, 2, 2), False), ((2,), False), ((), False)]
)
def test_recovery_mentions_a_shared_host_only_if_one_move_would_help(monkeypatch, hosts, is_mentioned):
    monkeypatch.setenv(TYPED_AS, "homelab")
    rows = [VmRow(100 + n, f"pve{host}", f"k3s-vm-pve{n}", tags={TAG_SERVER}) for n, host in enumerate(hosts, start=1)]
    rows += [VmRow(200, "pve2", "other-cluster", tags={TAG_SERVER}), VmRow(104, "pve2", "k3s-vm-pve4")]
    run = context(Mock(Proxmox, listed_vms=rows), config=config(*map(node_config, (1, 2, 3, 4))))

    text = describe_shared_host(run)

    assert (
        (text.startswith("Two servers now share pve2") and text.endswith("homelab init")) if is_mentioned else not text
    )
