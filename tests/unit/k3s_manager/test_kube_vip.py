"""kube-vip keeps working after a rebuild, and its address is not relied on for SSH."""

from unittest.mock import Mock

import pytest

from homelab.errors import Problem, Unreachable
from homelab.k3s_manager import K3sManager
from homelab.k3s_manager.finalize import Finalizer
from homelab.k3s_manager.kube_vip import check_kube_vip, find_kube_vip_obstacle, list_virtual_ip_warnings
from homelab.model import Action, K3sFacts, Plan, Verdict
from unit.builders import k3s_cluster, k3s_node, node_facts, node_plan, vm
from unit.k3s_machines import Cluster

FOREIGN = {"tags": ""}
AS_SERVER = k3s_cluster(k3s_node("k3s-vm-pve1"))
AS_AGENT = k3s_cluster(k3s_node("k3s-vm-pve1", is_server=False))
CURE = "kubectl -n net set env daemonset/vip vip_interface-"
VIRTUAL_IP = "192.0.2.222"


def daemon_sets(interface):
    """Return a list as the API sends it, in which the items have no kind."""
    variables = [{"name": "vip_nodename", "valueFrom": {}}, {"name": "vip_interface", "value": interface}]
    pod_spec = {"containers": [{"name": "sidecar"}, {"env": variables}]}
    kube_vip = {"metadata": {"name": "vip", "namespace": "net"}, "spec": {"template": {"spec": pod_spec}}}
    return [{"metadata": {"name": "other"}}, kube_vip]


@pytest.mark.parametrize(
    ("interface", "values", "cluster", "is_obstacle"),
    [
        pytest.param("ens18", FOREIGN, AS_SERVER, True, id="from the installer"),
        pytest.param("eth0", FOREIGN, AS_SERVER, False, id="from a cloud image"),
        pytest.param("", FOREIGN, AS_SERVER, False, id="kube-vip finds the card"),
        pytest.param("lo", FOREIGN, AS_SERVER, False, id="BGP"),
        pytest.param("ens18", FOREIGN, AS_AGENT, False, id="agent"),
        pytest.param("ens18", {}, AS_SERVER, False, id="it has eth0 already"),
        pytest.param("ens18", {**FOREIGN, "cicustom": "network=local:snippets/n"}, AS_SERVER, False, id="own names"),
    ],
)
def test_kube_vip_is_an_obstacle_only_if_a_new_os_would_rename_its_card(interface, values, cluster, is_obstacle):
    k3s = Mock(K3sManager, list_objects=lambda _: daemon_sets(interface))

    problem = find_kube_vip_obstacle(k3s, node_facts(Verdict.HEALTHY, vm(values)), cluster)

    assert CURE in problem.cure if is_obstacle else problem is None


@pytest.mark.parametrize(
    ("answer", "said"), [(daemon_sets("ens18"), CURE), (Unreachable("still down"), "cannot check whether kube-vip")]
)
def test_rebuild_of_a_server_that_could_not_be_asked_ends_with_a_warning(mocker, tmp_path, answer, said):
    context = Cluster().open_context(tmp_path)
    warn = mocker.patch.object(type(context.report), "warn")
    mocker.patch.object(K3sManager, "list_objects", side_effect=[answer])
    mocker.patch("homelab.k3s_manager.finalize.needs_packages", return_value=False)
    mocker.patch("homelab.k3s_manager.finalize.judge_disks", return_value=())
    plan = node_plan(Action.REPLACE, node_facts(Verdict.STOPPED, vm(FOREIGN)))

    Finalizer(context, K3sManager(context)).finish(plan, vm(), K3sFacts(is_wanted=True, problem=Problem("down")))

    assert any(said in call.args[0].what + call.args[0].cure for call in warn.call_args_list)


def test_refused_rebuild_names_its_vm_as_the_alerts_of_earlier_versions_do(tmp_path):
    k3s = Mock(K3sManager, list_objects=Mock(return_value=daemon_sets("ens18")))
    node = node_plan(Action.REPLACE, node_facts(Verdict.STOPPED, vm(FOREIGN)))

    (refused,) = check_kube_vip(Cluster().open_context(tmp_path), k3s, Plan((node,), AS_SERVER)).nodes

    assert f"kube-vip cannot hold its address on a new OS of {node.config.vm_name}: " in refused.reason


def test_rebuild_goes_ahead_with_a_warning_if_the_check_fails(mocker, tmp_path):
    context = Cluster().open_context(tmp_path)
    warn = mocker.patch.object(type(context.report), "warn")
    k3s = Mock(K3sManager, list_objects=Mock(side_effect=Unreachable("no answer")))
    node = node_plan(Action.REPLACE, node_facts(Verdict.STOPPED, vm(FOREIGN)))

    assert check_kube_vip(context, k3s, Plan((node,), AS_SERVER)).nodes == (node,)
    assert warn.call_args.args[0].why == "no answer"


@pytest.mark.parametrize(
    ("listed", "names", "is_warned"),
    [
        pytest.param(VIRTUAL_IP, [[VIRTUAL_IP], f"k3s.lan,{VIRTUAL_IP}"], True, id="virtual IP"),
        pytest.param(VIRTUAL_IP, [[VIRTUAL_IP]], False, id="it cannot move"),
        pytest.param("100.64.0.1", [["100.64.0.1"], ["100.64.0.10"]], False, id="VPN address of one server"),
        pytest.param("192.0.2.1", [["192.0.2.1"]] * 2, False, id="the first server's own address"),
        pytest.param("first.lan", [["first.lan"]] * 2, False, id="a name may lead to one server"),
    ],
)
def test_listed_address_that_can_move_gets_the_own_addresses_of_the_servers(listed, names, is_warned):
    servers = [
        k3s_node(f"server-{number}", addresses=(f"192.0.2.{number}",), settings={"tls-san": value})
        for number, value in enumerate(names, start=1)
    ]

    warnings = list_virtual_ip_warnings(K3sFacts(is_wanted=True, nodes=tuple(servers), listed=(listed,)))

    assert ["=192.0.2.1,192.0.2.2 in .env" in warning.cure for warning in warnings] == [True] * is_warned
