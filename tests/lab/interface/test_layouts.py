"""The seed template-clones has the traits of each tool that builds clusters, including the inconvenient ones."""

import json

import pytest

from pvelab.catalogue import UnknownChoice

UNITS = "/etc/systemd/system"


def addresses(lab, vm):
    """Return the name of the VM's first card, and its IPv4 addresses."""
    card = json.loads(lab.shell(vm, "ip -j address show"))[1]
    return card["ifname"], [one["local"] for one in card["addr_info"] if one["family"] == "inet"]


@pytest.mark.parametrize(
    ("layout", "unit", "token_file", "has_killall"),
    [
        ("techno-tim", "k3s-node", f"{UNITS}/k3s-node.service", False),
        ("xanmanning", "k3s", "/etc/rancher/k3s/cluster-token", True),
        ("k3s-ansible", "k3s-agent", f"{UNITS}/k3s-agent.service.env", True),
        ("k3sup", "k3s-agent", f"{UNITS}/k3s-agent.service.env", True),
    ],
)
def test_agent_has_the_unit_and_files_of_its_layout(lab, layout, unit, token_file, has_killall):
    lab.reset("template-clones", layout=layout, servers=2)

    token = lab.shell("kube-1", "cat /var/lib/rancher/k3s/server/token").strip()
    assert [node["ready"] for node in lab.snapshot()["k3s"][0]["nodes"].values()] == [True] * 3
    assert lab.shell("kube-3", f"systemctl is-active {unit}") == "active\n"
    assert token in lab.shell("kube-3", f"cat {token_file}")
    assert ("k3s-killall.sh" in lab.shell("kube-3", "ls /usr/local/bin")) == has_killall


def test_unknown_layout_is_refused_with_the_known_ones(lab):
    with pytest.raises(UnknownChoice, match="k3sup"):
        lab.reset("template-clones", layout="kubespray")


def test_only_the_os_from_the_installer_knows_its_address(lab):
    lab.reset("template-clones", installer=1)

    config = lab.snapshot()["vms"][101]["config"]
    assert "cloudinit" not in str(config)
    assert "ipconfig0" not in config
    assert addresses(lab, "kube-1") == ("ens18", [f"{lab.network.prefix}200.1"])
    assert "dev ens18 proto static" in lab.shell("kube-1", "ip route")


def test_kube_vip_moves_to_another_server_and_ends_with_the_quorum(lab):
    lab.reset("template-clones", layout="techno-tim", servers=3)
    assert lab.network.virtual in addresses(lab, "kube-1")[1]

    lab.shell("kube-1", "systemctl stop k3s")
    assert lab.network.virtual in addresses(lab, "kube-2")[1]

    lab.shell("kube-3", "systemctl stop k3s")
    assert lab.network.virtual not in addresses(lab, "kube-2")[1]


@pytest.mark.parametrize(
    ("setting", "error"),
    [("flannel-iface: ens18", "no such network interface"), ("node-ip: 192.0.2.9", "with specified node ip")],
)
def test_k3s_fails_without_the_interface_or_address_in_its_settings(lab, setting, error):
    lab.reset("template-clones", layout="xanmanning")

    lab.shell("kube-3", f"echo '{setting}' >> /etc/rancher/k3s/config.yaml; systemctl restart k3s || true")

    assert error in lab.shell("kube-3", "journalctl -u k3s")


@pytest.mark.parametrize("vm", ["kube-1", "kube-3"], ids=["server", "agent"])
def test_k3s_with_an_address_in_its_settings_waits_for_its_interface_and_runs_no_kubelet(lab, vm):
    lab.reset("template-clones", layout="xanmanning", servers=2)
    settings = f"flannel-iface: wg0\nnode-ip: {addresses(lab, vm)[1][0]}"

    lab.shell(vm, f"echo '{settings}' >> /etc/rancher/k3s/config.yaml; systemctl restart --no-block k3s")
    lab.wait_until(lambda: "NotReady" in lab.shell("kube-2", f"k3s kubectl get node {vm} || true"), 300)

    assert "unable to find interface wg0" in lab.shell(vm, "journalctl -u k3s")
    assert lab.shell(vm, "systemctl show -p NRestarts --value k3s") == "0\n"
    lab.shell(vm, "mkdir /etc/wireguard; touch /etc/wireguard/wg0.conf")
    lab.wait_until(lambda: " Ready" in lab.shell("kube-2", f"k3s kubectl get node {vm}"), 300)
