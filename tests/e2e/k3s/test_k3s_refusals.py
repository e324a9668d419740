"""Obstacles to a join, which homelab either detects in advance or reads from the journal of k3s."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any

import pytest

from pvelab.lab import Lab
from support.scenarios.harness import Homelab
from support.scenarios.releases import OLD, OLD_NEXT_RELEASE, PRESENT, PREVIOUS
from support.scenarios.world import (
    ALL_MEMBERS,
    NAME,
    ONLY_PVE3,
    address_of,
    cannot_move_data,
    giving_up,
    k3s,
    nodes_with_running_vm,
    ready_members,
    server_of,
    take_out,
    trusting,
    uuids,
)

# --- what k3s refuses --------------------------------------------------------------------------------------------


def other_cluster(lab: Lab) -> None:
    lab.shell("k3s-server", f"echo K10{'0' * 64}::server:canary > /var/lib/rancher/k3s/server/node-token")


def short_token(lab: Lab) -> None:
    lab.shell("k3s-server", "echo canary > /var/lib/rancher/k3s/server/node-token")


def short_agent_token(lab: Lab) -> None:
    lab.shell("k3s-server", "rm /var/lib/rancher/k3s/server/agent-token")
    lab.shell("k3s-server", "echo canary > /var/lib/rancher/k3s/server/agent-token")


def only_agent_token(lab: Lab) -> None:
    lab.shell("k3s-server", "rm /var/lib/rancher/k3s/server/node-token")


def no_token(lab: Lab) -> None:
    lab.shell("k3s-server", "rm /var/lib/rancher/k3s/server/node-token /var/lib/rancher/k3s/server/token")


@pytest.mark.parametrize(
    ("breaks", "said", "cure"),
    [
        (other_cluster, "the k3s join token belongs to another cluster", "Check K3S_EXISTING_NODE_IP"),
        (short_token, "cannot parse the k3s join token", "A full token is required"),
        (short_agent_token, "agent-token does not contain a token of the form K10", "A full token is required"),
        (only_agent_token, "cannot read the k3s join token", "sudo -n cat /var/lib/rancher/k3s/server/node-token"),
        (no_token, "cannot read the k3s join token", "sudo -n cat /var/lib/rancher/k3s/server/node-token"),
    ],
)
def test_unusable_token_is_rejected_and_not_shown(
    lab: Lab, homelab: Homelab, breaks: Callable[[Lab], None], said: str, cure: str
) -> None:
    lab.reset("unjoined")
    breaks(lab)

    run = homelab("-v", **ONLY_PVE3)

    assert run.exit_code == 3, run.text
    assert said in run.err
    assert cure in run.err
    assert "canary" not in run.text
    assert nodes_with_running_vm(lab) == ["pve3"]
    assert ready_members(lab) == {"k3s-server"}


def test_member_is_started_not_rebuilt_if_it_could_not_rejoin(lab: Lab, homelab: Homelab, via: str) -> None:
    lab.reset("stopped", disks=1)
    cannot_move_data(lab)
    other_cluster(lab)
    before = uuids(lab)

    run = homelab(*giving_up("pve3"), "--via", via)

    assert run.exit_code == 0, run.text
    assert uuids(lab) == before
    assert ready_members(lab) == ALL_MEMBERS
    assert "the k3s join token belongs to another cluster" in run.err


@pytest.mark.parametrize(
    ("folder", "said"),
    [
        ("nothing", "sha256sum-amd64.txt: the server answered 404"),
        ("no-release", f"cannot download k3s {PREVIOUS}"),
    ],
)
def test_member_is_started_not_rebuilt_if_its_k3s_version_is_unavailable(
    lab: Lab, homelab: Homelab, via: str, folder: str, said: str
) -> None:
    lab.reset("stopped", disks=1)
    cannot_move_data(lab)
    before = uuids(lab)
    base = lab.env["ISO_URL"].partition("/images/")[0]
    lab.publish(f"/no-release/{PREVIOUS}/sha256sum-amd64.txt", b"0" * 64 + b"  k3s-arm64\n")

    run = homelab(*giving_up("pve3"), "--via", via, K3S_ARTIFACT_URL=f"{base}/{folder}", K3S_VERSION=PREVIOUS)

    assert run.exit_code == 0, run.text
    assert said in run.err
    assert "K3S_ARTIFACT_URL" in run.err
    assert uuids(lab) == before
    assert ready_members(lab) == ALL_MEMBERS


@pytest.mark.parametrize(
    ("settings", "said", "cure"),
    [
        ({"K3S_INSTALL_URL": "{base}/k3s/nothing.sh"}, "/k3s/nothing.sh: the server answered 404", "K3S_INSTALL_URL"),
        (
            {"K3S_INSTALL_URL": "{base}/images/SHA256SUMS"},
            "cannot use the k3s install script",
            "Check K3S_INSTALL_URL",
        ),
        (
            {"K3S_ARTIFACT_URL": "{base}/nothing", "K3S_VERSION": PREVIOUS},
            f"{NAME} is not joined: cannot download ",
            "K3S_ARTIFACT_URL",
        ),
    ],
    ids=["script-missing", "no-script", "no-release"],
)
def test_missing_install_script_or_release_is_reported(
    lab: Lab, homelab: Homelab, settings: dict[str, str], said: str, cure: str
) -> None:
    lab.reset("unjoined")
    base = lab.env["ISO_URL"].partition("/images/")[0]

    run = homelab(**{key: text.format(base=base) for key, text in settings.items()}, **ONLY_PVE3)

    assert run.exit_code == 3, run.text
    assert said in run.err
    assert cure in run.err
    assert ready_members(lab) == {"k3s-server"}


def test_server_with_an_ssh_alias_is_joined_at_its_own_address(lab: Lab, homelab: Homelab) -> None:
    """No VM can resolve an alias from the local ssh_config. The same applies to a VPN address."""
    lab.reset("unjoined")
    folder, address = homelab.home / ".ssh", lab.env["K3S_EXISTING_NODE_IP"]
    folder.mkdir(mode=0o700)
    (folder / "config").write_text(f"Host master\n  HostName {address}\n")

    run = homelab(K3S_EXISTING_NODE_IP="master", **ONLY_PVE3)

    assert run.exit_code == 0, run.text
    assert server_of(lab, NAME) == f"https://{address}:6443"
    assert NAME in ready_members(lab)


def test_unreachable_server_is_detected_from_inside_the_vm(lab: Lab, homelab: Homelab) -> None:
    lab.reset("unjoined")

    run = homelab(K3S_SERVER_URL="https://master:6443", **ONLY_PVE3)

    assert run.exit_code == 3, run.text
    assert (
        f"{NAME} is not joined: the VM cannot reach the k3s server: https://master:6443/cacerts: the host name"
        in run.err
    )
    assert "Set K3S_SERVER_URL to https://" in run.err


def test_stopped_k3s_on_the_server_is_reported_with_the_start_command(lab: Lab, homelab: Homelab) -> None:
    lab.reset("fresh")
    lab.shell("k3s-server", "systemctl stop k3s")

    run = homelab("--dry-run", KUBECONFIG=None)

    command = re.search(r"'(sudo systemctl start --no-block k3s)'\s+If it stops again.*\s+journalctl -u k3s", run.err)
    assert command, run.text
    lab.shell("k3s-server", command[1])
    lab.wait_until(lambda: "k3s-server" in ready_members(lab))


def test_lost_etcd_quorum_suggests_starting_the_other_servers(lab: Lab, homelab: Homelab) -> None:
    lab.reset("healthy")
    for name in ("k3s-vm-pve1", "k3s-vm-pve2"):
        lab.shell(name, "systemctl stop k3s")
    # This request is sent in parallel with `get nodes`. If it timed out first, the server would exit in between.
    lab.fault("on", do="error", times=1, command="k3s kubectl get namespace", node="k3s-server", status=1)

    run = homelab("doctor", KUBECONFIG=None)

    assert "etcd may have lost quorum. Start the other k3s servers" in run.out
    for name in ("k3s-vm-pve1", "k3s-vm-pve2"):
        lab.shell(name, "systemctl start k3s")
    lab.shell("k3s-server", "sleep 60")
    assert homelab("doctor", KUBECONFIG=None).exit_code == 0


def test_agent_configured_as_the_server_is_distinguished_from_a_stopped_server(lab: Lab, homelab: Homelab) -> None:
    lab.reset("healthy")
    trusting(homelab.home)

    run = homelab(K3S_EXISTING_NODE_IP=address_of(lab, "pve3"), SSH_KNOWN_HOSTS=None)

    assert run.exit_code == 3, run.text
    assert "Set K3S_EXISTING_NODE_IP to a k3s server (control-plane in kubectl get nodes), not to an a" in run.err
    assert "systemctl start" not in run.err
    assert homelab(K3S_EXISTING_NODE_IP=address_of(lab, "pve1"), SSH_KNOWN_HOSTS=None).exit_code == 0


def test_member_is_not_rebuilt_if_the_k3s_binary_cannot_be_downloaded(lab: Lab, homelab: Homelab) -> None:
    """The checksum list is still available."""
    lab.reset("stopped", disks=1)
    cannot_move_data(lab)
    before = uuids(lab)
    base = lab.env["ISO_URL"].partition("/images/")[0]
    lab.publish(f"/half/{PRESENT}/sha256sum-amd64.txt", b"0" * 64 + b"  k3s\n")

    run = homelab(*giving_up("pve3"), K3S_ARTIFACT_URL=f"{base}/half")

    assert (run.exit_code, uuids(lab)) == (0, before), run.text
    assert ready_members(lab) == ALL_MEMBERS


@pytest.mark.parametrize(
    ("fault", "options", "said", "cure"),
    [
        ("no-default-route", {}, "the VM has no default route: k3s needs one to start", "CLOUD_IP_CONFIG_n"),
        ("clock-skew", {"seconds": -600}, "the clock of the VM is 10m slow", "timedatectl"),
        ("wall", {"port": 6443}, "/cacerts: the connection timed out", "firewall between the VM"),
        ("wall", {"port": 2380}, ": the connection timed out", "Open ports 2379 and 2380 between all servers"),
    ],
)
def test_obstacles_to_k3s_are_detected_in_the_vm_before_anything_is_installed(
    lab: Lab, homelab: Homelab, fault: str, options: dict[str, Any], said: str, cure: str
) -> None:
    lab.reset("unjoined")
    lab.fault(fault, machine=NAME, **options)

    run = homelab("--via", "api", K3S_ROLE_3="server", **ONLY_PVE3)

    assert run.exit_code == 3, run.text
    assert f"{NAME} is not joined: " in run.err
    assert said in run.err
    assert cure in run.err
    assert lab.shell(NAME, "ls -d /etc/rancher/* /usr/local/bin/k3s 2>/dev/null || true") == ""


def test_server_does_not_join_if_its_etcd_would_be_unreachable(lab: Lab, homelab: Homelab) -> None:
    lab.reset("unjoined")
    lab.fault("wall", machine="k3s-server", port=2380)

    run = homelab("--via", "api", K3S_ROLE_3="server", **ONLY_PVE3)

    assert run.exit_code == 3, run.text
    assert f"{NAME} is not joined: the other servers cannot reach the etcd ports of the VM" in run.err
    assert lab.shell(NAME, "ls -d /etc/rancher/* /usr/local/bin/k3s 2>/dev/null || true") == ""


def test_vm_with_a_different_hostname_does_not_join_under_the_wrong_name(lab: Lab, homelab: Homelab) -> None:
    lab.reset("healthy")
    take_out(lab, NAME)
    lab.shell(NAME, "hostnamectl set-hostname ubuntu")

    run = homelab()

    assert run.exit_code == 3, run.text
    assert f"{NAME} is not joined: the host name of the VM is ubuntu" in run.err
    assert f"sudo hostnamectl set-hostname {NAME}" in run.err
    assert ready_members(lab) == ALL_MEMBERS - {NAME}


@pytest.mark.parametrize("is_off", [True, False], ids=["off", "running"])
def test_server_whose_node_was_deleted_rejoins_with_its_disk(lab: Lab, homelab: Homelab, is_off: bool) -> None:
    """A running server stays `active` but has no etcd."""
    lab.reset("healthy")
    if is_off:
        lab.shell("k3s-vm-pve2", "systemctl disable --now k3s")
    lab.shell("k3s-server", "kubectl delete node k3s-vm-pve2; sleep 30")
    before = uuids(lab)

    run = homelab()

    assert run.exit_code == 0, run.text
    assert "k3s-vm-pve2 joined cluster again as server" in run.out
    assert uuids(lab) == before


def test_former_server_with_a_newer_etcd_does_not_join_again(lab: Lab, homelab: Homelab) -> None:
    """etcd 3.6 beside a member below 3.5.26 would bring back members that were removed long ago."""
    lab.reset("healthy", k3s_version=OLD)
    newer = f"{lab.env['K3S_ARTIFACT_URL']}/{OLD_NEXT_RELEASE}/k3s"
    lab.shell("k3s-server", "kubectl delete node k3s-vm-pve2; sleep 30")
    lab.shell("k3s-vm-pve2", f"curl -sfo /usr/local/bin/k3s {newer}")
    members = k3s(lab)["members"]

    run = homelab()

    assert run.exit_code == 3, run.text
    assert "k3s-vm-pve2 is not joined: the k3s version on k3s-vm-pve2 is too new for the other servers: " in run.err
    assert k3s(lab)["members"] == members
    assert "Upgrade the other servers first" in run.err
    assert homelab("upgrade", "--yes").exit_code == 0
    assert homelab().exit_code == 0
    assert ready_members(lab) == ALL_MEMBERS


def test_server_removed_from_etcd_is_reported_with_a_recovery_command(lab: Lab, homelab: Homelab) -> None:
    lab.reset("fresh", servers=3)
    lab.shell("k3s-server", "kubectl delete node k3s-server3; sleep 30")

    run = homelab("doctor", K3S_EXISTING_NODE_IP=lab.k3s_servers["k3s-server3"], KUBECONFIG=None)

    assert "etcdserver: server stopped" in run.text
    command = re.search(r"(?s)To make this server rejoin, .*?'(sudo systemctl restart k3s)'", run.text)
    assert command, run.text
    lab.shell("k3s-server3", command[1])
    lab.wait_until(lambda: "k3s-server3" in ready_members(lab))


def other_settings(lab: Lab) -> None:
    """Give the cluster a setting that no longer appears in its server's files."""
    lab.reset("unjoined", flags="cluster-cidr=10.52.0.0/16")
    lab.shell("k3s-server", "rm /etc/rancher/k3s/config.yaml")


def rotated(lab: Lab) -> None:
    lab.reset("unjoined")
    lab.fault("server-token", how="rotated")


@pytest.mark.parametrize(
    ("happens", "said", "cure"),
    [
        (other_settings, "the settings of this server differ from those of the other servers", "Compare /etc/rancher"),
        (rotated, "the server rejected the token", "the token was rotated"),
    ],
)
def test_refusal_of_k3s_is_read_from_the_journal_and_named_with_its_fix(
    lab: Lab, homelab: Homelab, happens: Callable[[Lab], None], said: str, cure: str
) -> None:
    happens(lab)

    run = homelab(K3S_ROLE_3="server", **ONLY_PVE3)

    assert run.exit_code == 3, run.text
    assert f"{NAME} is not joined: {said}" in run.err
    assert cure in run.err
    assert ready_members(lab) == {"k3s-server"}


def test_node_password_of_an_earlier_machine_is_removed(lab: Lab, homelab: Homelab) -> None:
    lab.reset("unjoined")
    lab.fault("node-password", node=NAME)

    run = homelab(K3S_ROLE_3="agent", **ONLY_PVE3)

    assert run.exit_code == 0, run.text
    assert ready_members(lab) == {"k3s-server", NAME}


@pytest.mark.parametrize("role", ["agent", "server"])
def test_etcd_member_without_a_node_blocks_only_new_servers(lab: Lab, homelab: Homelab, role: str) -> None:
    lab.reset("unjoined")
    lab.fault("ghost-member", node=NAME, ending="deadbeef", up=1)

    run = homelab(K3S_ROLE_3=role, **ONLY_PVE3)

    refused = f"{NAME} is not joined: etcd has a member without a k3s node: {NAME}-deadbeef"
    assert (run.exit_code, refused in run.err) == ((3, True) if role == "server" else (0, False)), run.text
    assert "remove the member with etcdctl" in run.err or role == "agent"
    assert ready_members(lab) == {"k3s-server", *([NAME] if role == "agent" else [])}
