"""How init reads its address, and which k3s nodes it can adopt."""

import pytest

from homelab.cli.commands.init.connection import parse_address
from homelab.cli.commands.init.k3s_search import match_node
from homelab.config.parsers import BadValue
from homelab.model import K3sNode, VmConfig, VmFacts

NODE = K3sNode("kube", is_ready=True, system_uuid="a", version="", is_server=False, is_etcd=False, is_etcd_voter=False)


def vm(name, uuid, **values):
    return VmFacts("pve1", 100, None, VmConfig({"name": name, "smbios1": f"uuid={uuid}", **values}))


def test_node_is_matched_by_uuid_and_never_to_a_template():
    right = vm("Kube", "A")

    assert match_node(NODE, [vm("kube", "b"), vm("kube", "a", template="1"), right]) == (NODE, right)


@pytest.mark.parametrize(
    ("node", "vms", "why"),
    [
        (NODE, [vm("kube", "b")], "no reachable VM"),
        (NODE._replace(system_uuid=""), [vm("kube", "")], "no reachable VM"),
        (NODE, [vm("kube", "a"), vm("copy", "a")], "all have its UUID"),
        (NODE._replace(name="kube." * 13 + "lan"), [vm("kube", "a")], "more than 63"),
    ],
)
def test_node_that_no_block_can_describe_is_skipped_with_the_reason(node, vms, why):
    assert why in match_node(node, vms).why


def test_address_may_name_root_but_no_other_user():
    assert parse_address("root@pve1.lan") == "pve1.lan"
    with pytest.raises(BadValue) as refusal:
        parse_address("admin@pve1.lan")
    assert "SSH_USER" in refusal.value.wanted
