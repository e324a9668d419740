"""Injected guest and k3s faults look like real ones in exit codes, the journal and objects."""

from __future__ import annotations

import json
import socket
from email.utils import parsedate_to_datetime
from typing import Any
from urllib.parse import quote

import pytest

from pvelab.catalogue import UnknownChoice
from pvelab.guest.guests import Guests
from pvelab.guest.machine import GuestMachine
from pvelab.lab import Lab
from pvelab.network.addresses import SSH_PORT
from pvelab.proxmox.state import World
from support.scenarios.releases import OLD, PRESENT

NAME = "k3s-vm-pve3"
"""An existing VM that has not joined yet."""
TOKEN = "/var/lib/rancher/k3s/server/token"
PREPARING = "starting kubernetes: preparing server: "


@pytest.fixture
def booted(lab: Lab) -> Lab:
    """A cluster of one server, and the VM of the last node ready to join."""
    lab.reset("unjoined")
    return lab


def join(
    lab: Lab, role: str = "agent", *, server: str = "", config: str = "", has_token: bool = True, version: str = PRESENT
) -> None:
    """Install k3s in the VM and start it without waiting."""
    address = server or lab.k3s_servers["k3s-server"]
    token = lab.shell("k3s-server", f"cat {TOKEN}").strip()
    text = f"server: https://{address}:6443\\n" + (f"token: {token}\\n" if has_token else "") + config
    lab.shell(NAME, f"mkdir -p /etc/rancher/k3s; printf '{text}' > /etc/rancher/k3s/config.yaml")
    install(lab, role, version)
    lab.shell(NAME, f"systemctl restart --no-block {unit(role)}")


def install(lab: Lab, role: str, version: str = PRESENT) -> None:
    """Copy the binary, and run the install script to create the unit."""
    binary = f"{lab.env['K3S_ARTIFACT_URL']}/{version}/k3s"
    lab.shell(NAME, f"curl -sfo /usr/local/bin/k3s {binary} && chmod 755 /usr/local/bin/k3s")
    lab.shell(NAME, f"curl -sfo /root/i.sh {lab.env['K3S_INSTALL_URL']}")
    variables = "INSTALL_K3S_SKIP_DOWNLOAD=true INSTALL_K3S_SKIP_START=true"
    lab.shell(NAME, f"{variables} INSTALL_K3S_EXEC={role} sh /root/i.sh")


def machine(world: World) -> GuestMachine:
    """Return the guest in the VM."""
    assert isinstance(world.guests, Guests)
    return world.guests.machine_in(next(iter(world.vms.values())))


def unit(role: str) -> str:
    return "k3s" if role == "server" else "k3s-agent"


def passes(lab: Lab, seconds: float) -> None:
    """Advance simulated time in small steps."""
    end = lab.look(lambda world: world.clock.now()) + seconds
    lab.wait_until(lambda: lab.look(lambda world: world.clock.now() >= end), seconds + 60)


def journal(lab: Lab, role: str = "agent", seconds: float = 20) -> str:
    """Wait for a while, and return the k3s journal."""
    passes(lab, seconds)
    return lab.shell(NAME, f"journalctl -u {unit(role)} -o cat --no-pager")


def is_ready(lab: Lab, name: str = NAME) -> bool:
    node = lab.snapshot()["k3s"][0]["nodes"].get(name)
    return bool(node and node["ready"])


def test_ssh_of_a_guest_is_refused_or_hangs_over_reboots_and_its_agent_answers(lab: Lab) -> None:
    lab.reset("healthy")
    address = lab.shell(NAME, "hostname -I").split()[0]
    lab.fault("guest-ssh", machine=NAME)
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection((address, SSH_PORT), timeout=2)
    lab.shell("pve3", "qm stop 102; qm start 102")
    passes(lab, 40)
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection((address, SSH_PORT), timeout=2)
    assert json.loads(lab.shell("pve3", "qm guest exec 102 -- hostname"))["out-data"] == f"{NAME}\n"
    lab.clear_faults()
    socket.create_connection((address, SSH_PORT), timeout=2).close()
    lab.fault("guest-ssh", machine=NAME, mode="hang")
    with pytest.raises(TimeoutError):
        socket.create_connection((address, SSH_PORT), timeout=0.2)


@pytest.mark.parametrize(("mode", "code", "said"), [("drop", 28, "deadline exceeded"), ("reject", 7, "refused")])
def test_firewall_blocks_a_guest_from_the_server(booted: Lab, mode: str, code: int, said: str) -> None:
    booted.fault("wall", machine=NAME, mode=mode)
    url = f"https://{booted.k3s_servers['k3s-server']}:6443/ping"
    assert booted.shell(NAME, f"curl -sk --connect-timeout 5 {url} || echo $?") == f"{code}\n"
    join(booted)
    assert said in journal(booted)
    booted.clear_faults()
    booted.wait_until(lambda: is_ready(booted))


def test_etcd_of_a_running_server_requires_a_client_certificate(booted: Lab) -> None:
    asked = f"curl -sk --max-time 5 https://{booted.k3s_servers['k3s-server']}"
    codes = [booted.shell(NAME, f"{asked}:{port} || echo $?") for port in (2379, 2380, 2381)]
    assert codes == ["56\n", "56\n", "7\n"]


def test_server_that_reaches_no_peer_stays_a_learner_and_is_removed(booted: Lab) -> None:
    booted.fault("wall", machine=NAME, port=2380)
    assert (
        booted.shell(NAME, f"curl -sk --max-time 5 https://{booted.k3s_servers['k3s-server']}:2380; echo $?") == "28\n"
    )
    join(booted, "server")
    assert "learner management: context deadline exceeded" in journal(booted, "server")
    assert list(booted.snapshot()["k3s"][0]["members"].values()) == ["voter", "learner"]
    booted.shell(NAME, "sleep 290")
    booted.wait_until(lambda: len(booted.snapshot()["k3s"][0]["members"]) == 1)


def test_clock_skew_is_visible_and_k3s_rejects_certificates_that_are_not_yet_valid(booted: Lab) -> None:
    booted.fault("clock-skew", machine=NAME, seconds=-30 * 86_400)
    ahead = int(booted.shell("k3s-server", "date +%s")) - int(booted.shell(NAME, "date +%s"))
    assert abs(ahead - 30 * 86_400) <= 1
    shown = booted.shell(NAME, f"curl -ski https://{booted.k3s_servers['k3s-server']}:6443/ping")
    dated = next(line.partition(": ")[2] for line in shown.splitlines() if line.startswith("Date: "))
    assert abs(parsedate_to_datetime(dated).timestamp() - int(booted.shell("k3s-server", "date +%s"))) <= 1
    join(booted)
    assert "x509: certificate has expired or is not yet valid: current time" in journal(booted)


def test_small_clock_skew_does_not_block_a_join(booted: Lab) -> None:
    booted.fault("clock-skew", machine=NAME, seconds=-600)
    join(booted)
    booted.wait_until(lambda: is_ready(booted))


def test_guest_without_a_default_route_has_none_and_k3s_ends(booted: Lab) -> None:
    assert booted.shell(NAME, "ip -4 route show default").startswith("default via ")
    booted.fault("no-default-route", machine=NAME)
    assert booted.shell(NAME, "ip -4 route show default") == ""
    assert "scope link" in booted.shell(NAME, "ip route")
    join(booted)
    assert 'level=fatal msg="Error: no default routes found in' in journal(booted)


def test_full_disk_takes_no_file_and_k3s_cannot_unpack_itself(booted: Lab) -> None:
    booted.look(lambda world: machine(world).files.write("/usr/local/bin/big", bytes(60 << 20)))
    booted.fault("guest-disk-full", machine=NAME)
    assert "No space left" in booted.shell(NAME, "cat /usr/local/bin/big 2>&1 > /root/f || true")
    join(booted)
    assert "no space left on device" in journal(booted)
    booted.clear_faults()
    booted.wait_until(lambda: is_ready(booted))


@pytest.mark.parametrize(
    ("kind", "version", "said"),
    [
        ("memory-cgroup", PRESENT, 'level=fatal msg="failed to find memory cgroup (v2)"'),
        ("containerd", OLD, 'level=error msg="containerd exited: exit status 1"'),
    ],
)
def test_k3s_crash_loops_if_its_machine_lacks_a_requirement(booted: Lab, kind: str, version: str, said: str) -> None:
    booted.fault("k3s-trouble", kind=kind, machine=NAME)
    join(booted, version=version)
    assert said in journal(booted)
    assert int(booted.shell(NAME, "systemctl show -p NRestarts --value k3s-agent")) >= 1
    assert not is_ready(booted)


def test_newer_k3s_requests_a_shutdown_and_exits_with_0_when_a_component_fails(booted: Lab) -> None:
    booted.fault("k3s-trouble", kind="containerd", machine=NAME)

    join(booted)

    assert r'level=error msg="Shutdown request received: \"containerd exited: exit status 1\""' in journal(booted)
    assert booted.shell(NAME, "systemctl show -p ExecMainStatus --value k3s-agent") == "0\n"


@pytest.mark.parametrize(
    ("kind", "reason", "said"),
    [
        ("apparmor", "CreateContainerError", "get apparmor_parser version"),
        ("no-registry", "ContainerCreating", "registry-1.docker.io"),
    ],
)
def test_node_is_ready_but_its_containers_do_not_start(booted: Lab, kind: str, reason: str, said: str) -> None:
    booted.fault("k3s-trouble", kind=kind, machine=NAME)
    join(booted)
    booted.wait_until(lambda: is_ready(booted))
    assert said in journal(booted, seconds=10)
    table = booted.shell("k3s-server", f"k3s kubectl get pods -A --field-selector spec.nodeName={NAME}")
    assert reason in table
    assert said in booted.shell("k3s-server", "k3s kubectl get events -A -o json")


def test_preloaded_images_need_no_registry(booted: Lab) -> None:
    booted.fault("k3s-trouble", kind="no-registry", machine=NAME)
    folder, name = "/var/lib/rancher/k3s/agent/images", "k3s-airgap-images-amd64.tar.zst"
    url = f"{booted.env['K3S_ARTIFACT_URL']}/{quote(PRESENT)}/{name}"
    booted.shell(NAME, f"mkdir -p {folder} && curl -sfo {folder}/{name} {url}")
    join(booted)
    booted.wait_until(lambda: is_ready(booted))
    assert f"Imported images from {folder}/{name}" in journal(booted)
    pods = json.loads(
        booted.shell("k3s-server", f"k3s kubectl get pods -A -o json --field-selector spec.nodeName={NAME}")
    )
    assert [pod["status"]["phase"] for pod in pods["items"]] == ["Running"]


def test_archive_of_another_release_fails_to_import(booted: Lab) -> None:
    booted.fault("k3s-trouble", kind="no-registry", machine=NAME)
    booted.shell(NAME, "mkdir -p /var/lib/rancher/k3s/agent/images")
    booted.shell(NAME, "echo half > /var/lib/rancher/k3s/agent/images/k3s-airgap-images-amd64.tar.zst")
    join(booted)
    assert "Error encountered while importing" in journal(booted)


def test_flapping_node_is_temporarily_not_ready(booted: Lab) -> None:
    booted.fault("node-flaps", machine=NAME, after=10, seconds=30)
    join(booted)
    booted.wait_until(lambda: is_ready(booted))
    booted.wait_until(lambda: not is_ready(booted), 15)
    shown = booted.shell("k3s-server", f"k3s kubectl get node {NAME} -o json")
    assert "container runtime is down" in shown and "node.kubernetes.io/not-ready" in shown
    booted.wait_until(lambda: is_ready(booted), 40)


@pytest.mark.parametrize(
    ("how", "code", "status"), [("error", 1, "error"), ("degraded", 2, "done"), ("hang", 2, "running")]
)
def test_cloud_init_fault_applies_at_the_next_boot(lab: Lab, how: str, code: int, status: str) -> None:
    lab.reset("half-built")
    lab.fault("cloud-init", machine=NAME, how=how)
    lab.shell("pve3", "qm start 102")
    passes(lab, 60)
    assert lab.shell(NAME, "cloud-init status; echo $?") == f"status: {status}\n{code}\n"


def test_guest_boots_with_a_name_that_is_not_its_own(lab: Lab) -> None:
    lab.reset("half-built")
    lab.fault("guest-hostname", machine=NAME)
    lab.shell("pve3", "qm start 102")
    passes(lab, 60)
    assert lab.shell(NAME, "hostname") == "ubuntu\n"


def test_guest_that_gets_a_new_lease_is_the_same_machine_at_another_address(lab: Lab) -> None:
    lab.reset("healthy")
    before = lab.shell(NAME, "hostname -I")
    lab.fault("new-address", machine=NAME)
    passes(lab, 60)
    after = lab.shell(NAME, "hostname -I")
    assert after != before
    shown = lab.shell("k3s-server", f"k3s kubectl get node {NAME} -o wide --no-headers").split()
    assert shown[1] == "Ready" and shown[5] == after.strip()


@pytest.mark.parametrize(("servers", "is_left"), [(1, False), (3, True)])
def test_server_with_a_new_address_is_not_a_member_of_its_etcd(lab: Lab, servers: int, is_left: bool) -> None:
    lab.reset("fresh", servers=servers)
    first = list(lab.k3s_servers)[-1]
    lab.fault("new-address", machine=first)
    passes(lab, 30)
    assert "this server is a not a member of the etcd cluster. Found [" in lab.shell(
        first, "journalctl -u k3s -o cat --no-pager"
    )
    assert lab.shell(first, "systemctl is-active k3s || true") == "activating\n"
    if is_left:
        assert "NotReady" not in lab.shell("k3s-server", "k3s kubectl get nodes k3s-server2")


def test_sqlite_server_with_a_new_address_exits_until_it_has_started_without_network_policies(lab: Lab) -> None:
    lab.reset("fresh", datastore="sqlite")
    lab.fault("new-address", machine="k3s-server")
    passes(lab, 120)
    assert "with specified node ip" in lab.shell("k3s-server", "journalctl -u k3s -n 12 -o cat --no-pager")

    lab.shell(
        "k3s-server", "echo 'disable-network-policy: true' >> /etc/rancher/k3s/config.yaml; systemctl restart k3s"
    )
    passes(lab, 60)

    shown = lab.shell("k3s-server", "k3s kubectl get node k3s-server -o wide --no-headers").split()
    assert (shown[1], shown[5]) == ("Ready", lab.network.moved(1))


# --- what is as k3s has it, with no fault -------------------------------------------------------------------------


def test_labels_of_the_configuration_are_those_of_the_new_node(booted: Lab) -> None:
    join(booted, config="node-label: [topology.kubernetes.io/zone=pve3, rack=a]\\n")
    booted.wait_until(lambda: is_ready(booted))
    labels = booted.snapshot()["k3s"][0]["nodes"][NAME]["labels"]
    assert (labels["topology.kubernetes.io/zone"], labels["rack"]) == ("pve3", "a")


@pytest.mark.parametrize(("role", "said"), [("agent", ""), ("server", "preparing server: not authorized")])
def test_token_for_agents_joins_agents_only(lab: Lab, role: str, said: str) -> None:
    lab.reset("unjoined", flags="agent-token=for-agents")
    assert "::node:for-agents" in lab.shell("k3s-server", "cat /var/lib/rancher/k3s/server/agent-token")
    join(lab, role, config="token: for-agents\\n", has_token=False)
    if said:
        assert said in journal(lab, role)
    else:
        lab.wait_until(lambda: is_ready(lab))


def test_binary_that_was_pushed_is_checked_installed_and_started_in_the_background(booted: Lab) -> None:
    url = f"{booted.env['K3S_ARTIFACT_URL']}/{quote(PRESENT)}"
    booted.shell(NAME, f"curl -sfo /root/k3s {url}/k3s && curl -sfo /root/sums {url}/sha256sum-amd64.txt")
    assert (
        booted.shell(NAME, "grep ' k3s$' /root/sums").split()[0] == booted.shell(NAME, "sha256sum /root/k3s").split()[0]
    )
    booted.shell(NAME, "cat /root/k3s > /usr/local/bin/.k3s.new && chmod 755 /usr/local/bin/.k3s.new")
    booted.shell(NAME, "mv -f /usr/local/bin/.k3s.new /usr/local/bin/k3s")
    assert booted.shell(NAME, "k3s --version").startswith(f"k3s version {PRESENT} (")
    booted.shell(NAME, f"curl -sfo /root/i.sh {booted.env['K3S_INSTALL_URL']}")
    script = "INSTALL_K3S_SKIP_DOWNLOAD=true INSTALL_K3S_SKIP_ENABLE=true"
    said = booted.shell(NAME, f"{script} INSTALL_K3S_EXEC=agent sh /root/i.sh")
    assert "Skipping k3s download and verify" in said
    assert booted.shell(NAME, "systemctl is-enabled k3s-agent || true") == "disabled\n"
    booted.shell(NAME, "systemctl start --no-block k3s-agent")
    assert "Error: --server is required" in journal(booted)


# --- the cluster -------------------------------------------------------------------------------------------------


def test_password_of_a_node_that_is_gone_rejects_its_successor(booted: Lab) -> None:
    booted.fault("node-password", node=NAME)
    join(booted)
    assert "Node password rejected, duplicate hostname" in journal(booted)
    booted.shell("k3s-server", f"k3s kubectl -n kube-system delete secret {NAME}.node-password.k3s")
    booted.wait_until(lambda: is_ready(booted))


def test_stale_etcd_member_makes_its_successor_a_duplicate(lab: Lab) -> None:
    lab.reset("unjoined", servers=3)
    lab.fault("ghost-member", node=NAME)
    join(lab, "server")
    assert "duplicate node name found, please use a unique name for this node" in journal(lab, "server")


def test_stale_etcd_member_with_another_name_blocks_every_new_server(lab: Lab) -> None:
    lab.reset("unjoined", servers=3)
    lab.fault("ghost-member", node="long-gone")
    join(lab, "server")
    assert "Waiting for other members to finish joining etcd cluster: etcdserver: unhealthy cluster" in journal(
        lab, "server"
    )


def test_learner_that_makes_no_progress_is_in_the_way_for_five_minutes(booted: Lab) -> None:
    booted.fault("learner")
    join(booted, "server")
    assert "etcdserver: too many learner members in cluster" in journal(booted, "server")
    booted.shell(NAME, "sleep 290")
    booted.wait_until(lambda: is_ready(booted))


@pytest.mark.parametrize(
    ("how", "said"),
    [("foreign", "token CA hash does not match the Cluster CA certificate hash"), ("rotated", "not authorized")],
)
def test_server_token_file_can_be_made_invalid(booted: Lab, how: str, said: str) -> None:
    booted.fault("server-token", how=how)
    join(booted)
    assert said in journal(booted)


def test_token_file_of_a_server_is_gone_until_it_is_repaired(booted: Lab) -> None:
    booted.fault("server-token", how="missing")
    assert booted.shell("k3s-server", f"ls {TOKEN} 2>/dev/null || echo none") == "none\n"
    booted.clear_faults()
    booted.shell("k3s-server", f"grep K10 {TOKEN}")


def test_server_whose_flags_differ_names_them_and_ends(lab: Lab) -> None:
    lab.reset("unjoined", flags="flannel-backend=host-gw+disable=[servicelb]")
    join(lab, "server")
    said = journal(lab, "server")
    for name in ("flannel-backend", "disable-service-lb"):
        assert f'level=warning msg="critical configuration mismatched: {name}"' in said
    end = "failed to validate server configuration: critical configuration value mismatch between servers"
    assert f'level=fatal msg="{PREPARING}{end}"' in said


def test_server_that_starts_again_with_another_token_finds_its_data_locked(lab: Lab) -> None:
    lab.shell("k3s-server", "mkdir -p /etc/rancher/k3s; echo 'token: another' > /etc/rancher/k3s/config.yaml")
    lab.shell("k3s-server", "systemctl restart --no-block k3s")
    passes(lab, 10)
    said = lab.shell("k3s-server", "journalctl -u k3s -o cat --no-pager")
    assert "bootstrap data already found and encrypted with different token" in said


def test_two_clusters_have_two_authorities(booted: Lab) -> None:
    booted.fault("other-cluster")
    join(booted, server=booted.network.outside(90))
    assert "token CA hash does not match" in journal(booted)
    booted.clear_faults()
    assert "connection refused" in journal(booted)


def test_virtual_address_in_no_certificate_stops_a_join(lab: Lab) -> None:
    lab.reset("unjoined", vip="unnamed")
    join(lab, server=lab.network.virtual)
    assert f"x509: certificate is valid for 127.0.0.1, 10.43.0.1, {lab.network.outside(1)}, not" in journal(lab)


def test_member_joins_by_a_virtual_address(lab: Lab) -> None:
    lab.reset("unjoined", servers=3, vip="named")
    lab.fault("server-off", machine="k3s-server")
    passes(lab, 5)
    text = f"server: https://{lab.network.virtual}:6443\\ntoken: {lab.shell('k3s-server2', f'cat {TOKEN}').strip()}\\n"
    lab.shell(NAME, f"mkdir -p /etc/rancher/k3s; printf '{text}' > /etc/rancher/k3s/config.yaml")
    install(lab, "agent")
    lab.shell(NAME, "systemctl start k3s-agent")
    lab.wait_until(lambda: is_ready(lab))


def test_removal_of_a_member_is_lost_where_a_server_stops_too_soon(lab: Lab) -> None:
    lab.reset("fresh", servers=3)
    lab.fault("lost-removal")
    lab.shell("k3s-server", "k3s kubectl delete node k3s-server3 --timeout=60s; systemctl restart k3s")
    members = lab.snapshot()["k3s"][0]["members"]
    assert [name.rpartition("-")[0] for name in members] == ["k3s-server", "k3s-server2", "k3s-server3"]


@pytest.mark.parametrize(
    ("name", "options", "said"),
    [
        ("guest-ssh", {"machine": "nobody"}, "no machine 'nobody'"),
        ("guest-ssh", {"mode": "slow"}, "give refused or hang"),
        ("starved", {"machine": NAME, "agent": "slow"}, "give silent or answers"),
        ("server-off", {"machine": NAME}, "no k3s server"),
        ("wall", {"mode": "melt"}, "give drop or reject"),
        ("guest-disk-full", {"machine": NAME}, "is not on"),
        ("k3s-trouble", {"kind": "toothache"}, "give memory-cgroup"),
        ("bad-release", {"version": "v1"}, "give v1.27.2"),
        ("cloud-init", {"how": "sad"}, "give error"),
        ("new-address", {"machine": NAME}, "is not on"),
        ("k3s-download", {"how": "late"}, "give truncated"),
        ("k3s-download", {"how": "missing", "file": "nothing"}, "file=nothing: give k3s"),
        ("server-token", {"how": "blue"}, "give foreign"),
        ("server-token", {"how": "missing", "machine": NAME}, "no k3s server"),
        ("kubernetes-api", {"mode": "slow"}, "give refused or hang"),
        ("node-password", {"node": "k3s-server"}, "there is a Node k3s-server"),
    ],
)
def test_invalid_fault_is_refused(lab: Lab, name: str, options: dict[str, Any], said: str) -> None:
    with pytest.raises(UnknownChoice, match=said):
        lab.fault(name, **options)


def test_stale_member_fault_is_refused_on_sqlite(lab: Lab) -> None:
    lab.reset("fresh", datastore="sqlite")
    with pytest.raises(UnknownChoice, match="has no etcd"):
        lab.fault("ghost-member", node=NAME)
