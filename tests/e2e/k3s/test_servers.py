"""Which server homelab queries when there are several, one is down, or SSH is unavailable."""

from __future__ import annotations

import re
from collections.abc import Iterator

import pytest

from pvelab.lab import Lab
from support.scenarios.harness import Homelab, over_api_and_ssh, with_one_disk
from support.scenarios.world import (
    ALL_MEMBERS,
    NAME,
    ONLY_PVE3,
    address_of,
    cannot_move_data,
    giving_up,
    k3s,
    ready_members,
    server_of,
    take_out,
    trusting,
    until_not_ready,
    uuids,
    voters,
    when,
)

OUTSIDE = "k3s-server"


# --- several addresses -------------------------------------------------------------------------------------------


@pytest.mark.parametrize("has_kubeconfig", [True, False])
def test_first_server_that_responds_is_used_and_the_other_is_reported(
    lab: Lab, homelab: Homelab, has_kubeconfig: bool
) -> None:
    lab.reset("unjoined")
    dead, alive = lab.network.outside(77), lab.env["K3S_EXISTING_NODE_IP"]
    kubeconfig = {} if has_kubeconfig else {"KUBECONFIG": None}

    run = homelab(K3S_EXISTING_NODE_IP=f"{dead}, {alive}", **kubeconfig, **ONLY_PVE3)

    assert run.exit_code == 0, run.text
    assert f"warning: K3S_EXISTING_NODE_IP: skipping {dead}" in run.err
    assert ready_members(lab) == {OUTSIDE, NAME}
    assert server_of(lab, NAME) == f"https://{alive}:6443"


def test_server_with_frozen_k3s_is_skipped(lab: Lab, homelab: Homelab, via: str) -> None:
    lab.reset("healthy")
    trusting(homelab.home)
    take_out(lab, NAME)
    first, alive = address_of(lab, "pve1"), lab.env["K3S_EXISTING_NODE_IP"]
    lab.shell("k3s-vm-pve1", "systemctl stop k3s")

    run = homelab(
        "--via", via, "--node", "pve3", K3S_EXISTING_NODE_IP=f"{first} {alive}", KUBECONFIG=None, SSH_KNOWN_HOSTS=None
    )

    assert run.exit_code == 0, run.text
    assert f"K3S_EXISTING_NODE_IP: skipping {first}" in run.err
    assert f"using {OUTSIDE} at {alive}" in run.err
    assert NAME in ready_members(lab)


def test_each_reason_is_reported_if_no_server_responds(lab: Lab, homelab: Homelab) -> None:
    lab.reset("unjoined")
    one, two = lab.network.outside(77), lab.network.outside(78)

    run = homelab(K3S_EXISTING_NODE_IP=f"{one},{two}", **ONLY_PVE3)

    assert run.exit_code == 3, run.text
    assert "cannot query any k3s server in K3S_EXISTING_NODE_IP" in run.err
    assert f"SSH to ubuntu@{one}" in run.err
    assert f"connection refused (the same for {two})" in run.err
    assert ready_members(lab) == {OUTSIDE}


def test_server_that_dies_during_the_run_is_replaced_by_the_next(lab: Lab, homelab: Homelab) -> None:
    lab.reset("healthy")
    trusting(homelab.home)
    take_out(lab, NAME)
    first, second = lab.env["K3S_EXISTING_NODE_IP"], address_of(lab, "pve1")
    when(lab, lambda: k3s(lab)["tokens"], lambda: lab.fault("server-off", machine=OUTSIDE))

    run = homelab(K3S_EXISTING_NODE_IP=f"{first},{second}", SSH_KNOWN_HOSTS=None)

    assert run.exit_code == 0, run.text
    assert f"K3S_EXISTING_NODE_IP: skipping {first}" in run.err
    assert NAME in ready_members(lab)


def test_members_join_at_the_shared_address_where_there_is_one(lab: Lab, homelab: Homelab, via: str) -> None:
    lab.reset("healthy")
    take_out(lab, NAME)
    shared = f"https://{address_of(lab, 'pve1')}:6443"

    run = homelab("--via", via, K3S_SERVER_URL=shared)

    assert run.exit_code == 0, run.text
    assert ready_members(lab) == ALL_MEMBERS
    assert server_of(lab, NAME) == shared


def test_shared_address_is_asked_where_the_servers_themselves_do_not_answer(lab: Lab, homelab: Homelab) -> None:
    lab.reset("healthy")
    dead, alive = lab.network.outside(77), lab.env["K3S_EXISTING_NODE_IP"]

    run = homelab("--via", "api", K3S_EXISTING_NODE_IP=dead, K3S_SERVER_URL=f"https://{alive}:6443")

    assert run.exit_code == 0, run.text
    assert f"K3S_EXISTING_NODE_IP: skipping {dead}" in run.err
    assert run.out.count("already in cluster, skipping") == 3


def test_deleting_the_queried_server_uses_the_next_server(lab: Lab, homelab: Homelab, via: str) -> None:
    lab.reset("healthy")
    trusting(homelab.home)
    first, second = address_of(lab, "pve1"), lab.env["K3S_EXISTING_NODE_IP"]

    run = homelab.delete(
        "pve1", "100", "--yes", "--via", via, K3S_EXISTING_NODE_IP=f"{first},{second}", SSH_KNOWN_HOSTS=None
    )

    assert run.exit_code == 0, run.text
    assert ready_members(lab) == ALL_MEMBERS - {"k3s-vm-pve1"}
    assert voters(lab) == [OUTSIDE, "k3s-vm-pve2"]


def test_server_is_not_deleted_when_login_to_the_next_server_fails(lab: Lab, homelab: Homelab) -> None:
    lab.reset("healthy")
    first, second = address_of(lab, "pve1"), lab.env["K3S_EXISTING_NODE_IP"]
    trusting(homelab.home, f"Host {second}", f"  HostName {lab.network.outside(99)}")

    run = homelab.delete("pve1", "100", "--yes", K3S_EXISTING_NODE_IP=f"{first},{second}", SSH_KNOWN_HOSTS=None)

    assert run.exit_code == 1, run.text
    assert f"SSH to ubuntu@{second}" in run.err
    assert ready_members(lab) == ALL_MEMBERS


# --- servers that are VMs ----------------------------------------------------------------------------------------


@pytest.fixture
def closed(lab: Lab, homelab: Homelab) -> Iterator[str]:
    """Block SSH to the server on pve1, and return its address."""
    lab.reset("healthy")
    take_out(lab, NAME)
    address = address_of(lab, "pve1")
    trusting(homelab.home, f"Host {address}", f"  HostName {lab.network.outside(99)}")
    yield address


@over_api_and_ssh
def test_join_uses_the_guest_agent_if_ssh_is_refused(lab: Lab, homelab: Homelab, via: str, closed: str) -> None:
    run = homelab("--via", via, K3S_EXISTING_NODE_IP=closed, KUBECONFIG=None, SSH_KNOWN_HOSTS=None)

    assert run.exit_code == 0, run.text
    assert f"K3S_EXISTING_NODE_IP: skipping {closed} (SSH to ubuntu@{closed}" in run.err
    assert "; using k3s-vm-pve1 through its guest agent instead\n" in run.err
    assert ready_members(lab) == ALL_MEMBERS
    assert server_of(lab, NAME) == f"https://{closed}:6443"
    assert "pve3: checking that a pod starts" in run.steps
    assert " pod" not in run.err, "the probe pod has to reach kubectl through the agent's stdin"


def test_server_with_an_unknown_host_key_is_not_asked_by_its_agent_either(lab: Lab, homelab: Homelab) -> None:
    lab.reset("healthy")
    take_out(lab, NAME)

    run = homelab(K3S_EXISTING_NODE_IP=address_of(lab, "pve1"), KUBECONFIG=None)

    assert run.exit_code == 3, run.text
    assert "host key" in run.err
    assert ready_members(lab) == ALL_MEMBERS - {NAME}


def test_unknown_host_key_of_a_server_that_was_started_is_reported_without_waiting(lab, homelab, shared_clock):
    lab.reset("healthy")
    address = address_of(lab, "pve1")
    lab.shell("pve1", "qm stop 100")
    began = shared_clock.now()

    run = homelab("--node", "pve1", K3S_EXISTING_NODE_IP=address, KUBECONFIG=None, VM_START_TIMEOUT="900")

    assert run.exit_code == 3, run.text
    assert "host key" in run.err
    assert shared_clock.now() - began < 300, run.text


def move(lab: Lab) -> str:
    """Restart the server with a new address, and return that address."""
    address = lab.network.moved(1)
    lab.shell(OUTSIDE, "echo 'disable-network-policy: true' >> /etc/rancher/k3s/config.yaml")  # or it would exit
    lab.shell("pve1", f"qm set 100 --ipconfig0 ip={address}/16,gw={lab.network.gateway}")
    lab.shell("pve1", "qm stop 100 && qm start 100")
    while address not in lab.shell(OUTSIDE, "kubectl get nodes -o wide || true"):
        lab.shell(OUTSIDE, "sleep 5")
    return address


def test_server_with_a_new_address_is_found_by_its_vm_and_reported(lab: Lab, homelab: Homelab, via: str) -> None:
    lab.reset("unjoined", where="vm", datastore="sqlite")
    assert homelab("--via", via, **ONLY_PVE3).exit_code == 0
    old, now = lab.env["K3S_EXISTING_NODE_IP"], move(lab)
    take_out(lab, NAME)

    run = homelab("--via", via, KUBECONFIG=None, **ONLY_PVE3)

    assert run.exit_code == 0, run.text
    assert f"using {OUTSIDE} at {now}" in run.err
    assert f"K3S_EXISTING_NODE_IP: {OUTSIDE} has moved from {old} to {now}" in run.err
    assert ready_members(lab) == {OUTSIDE, NAME}
    assert server_of(lab, NAME) == f"https://{now}:6443"

    again = homelab("--via", via, **ONLY_PVE3)
    assert f"has moved from {old} to {now}" in again.err
    assert f"Set K3S_EXISTING_NODE_IP to {now}, " in again.err
    assert again.err.count(f"skipping {old}") == 1


def test_permanently_deleted_server_prompts_advice_to_remove_it_from_the_list(lab: Lab, homelab: Homelab) -> None:
    lab.reset("self-founded")
    trusting(homelab.home)
    first, gone, third = lab.k3s_servers.values()
    settings = {"K3S_EXISTING_NODE_IP": f"{first},{gone},{third}", "SSH_KNOWN_HOSTS": None}
    assert homelab(**settings).exit_code == 0
    assert homelab.delete("pve2", "101", "--yes", "--force", **settings).exit_code == 0

    runs = [homelab(**settings, NODE_ENABLED_2="0") for _ in range(2)]

    for run in runs:
        assert run.exit_code == 0, run.text
        said = f"K3S_EXISTING_NODE_IP: k3s-vm-pve2 at {gone} has left the cluster"
        assert f"Set K3S_EXISTING_NODE_IP to {first},{third}, " in run.err
        assert run.err.count(said) == 1


# --- clusters of other shapes ------------------------------------------------------------------------------------


def test_unmanaged_server_vm_that_refuses_ssh_is_queried_through_its_guest_agent(
    lab: Lab, homelab: Homelab, via: str
) -> None:
    lab.reset("unjoined", where="vm")
    lab.fault("guest-ssh", machine=OUTSIDE)

    run = homelab("--via", via, **ONLY_PVE3)

    address = lab.env["K3S_EXISTING_NODE_IP"]
    assert run.exit_code == 0, run.text
    assert f"K3S_EXISTING_NODE_IP: skipping {address} (SSH to ubuntu@{address}" in run.err
    assert ready_members(lab) == {OUTSIDE, NAME}
    assert "backups and upgrades need SSH" in homelab("doctor", "--via", via, **ONLY_PVE3).text


def test_token_that_the_agent_cannot_read_comes_with_the_command_that_shows_why(lab: Lab, homelab: Homelab) -> None:
    lab.reset("unjoined", where="vm")
    lab.fault("guest-ssh", machine=OUTSIDE)
    lab.shell("k3s-server", "rm /var/lib/rancher/k3s/server/node-token /var/lib/rancher/k3s/server/token")

    run = homelab(**ONLY_PVE3)

    assert run.exit_code == 3, run.text
    assert re.search(r"ssh .*root@\S+ qm guest exec \d+ -- 'sudo -n cat /var/lib/rancher", run.err), run.err
    assert ready_members(lab) == {OUTSIDE}


def test_external_server_that_refuses_ssh_has_no_guest_agent_to_fall_back_on(lab: Lab, homelab: Homelab) -> None:
    lab.reset("unjoined")
    lab.fault("guest-ssh", machine=OUTSIDE)

    run = homelab(**ONLY_PVE3)

    assert run.exit_code == 3, run.text
    assert f"{NAME} is not joined: SSH to ubuntu@{lab.env['K3S_EXISTING_NODE_IP']}" in run.err
    assert ready_members(lab) == {OUTSIDE}


@pytest.mark.parametrize("count", [2, 3, 5])
def test_vm_joins_the_remaining_servers_while_the_first_is_off(lab: Lab, homelab: Homelab, count: int) -> None:
    lab.reset("unjoined", servers=count)
    first, *others = lab.k3s_servers.values()
    lab.fault("server-off", machine=OUTSIDE)

    run = homelab(K3S_EXISTING_NODE_IP=", ".join([first, *others]), K3S_ROLE_3="agent", **ONLY_PVE3)

    if count == 2:
        assert run.exit_code == 3, run.text
        assert "cannot query any k3s server in K3S_EXISTING_NODE_IP" in run.err
    else:
        assert run.exit_code == 0, run.text
        assert server_of(lab, NAME) == f"https://{others[0]}:6443"
        assert f"K3S_EXISTING_NODE_IP: skipping {first}" in run.err


def test_vm_joins_at_a_vip(lab: Lab, homelab: Homelab) -> None:
    lab.reset("unjoined", servers=3, vip="named")
    vip = f"https://{lab.network.virtual}:6443"

    run = homelab(K3S_SERVER_URL=vip, **ONLY_PVE3)

    assert run.exit_code == 0, run.text
    assert server_of(lab, NAME) == vip
    assert NAME in ready_members(lab)


def test_address_that_is_not_in_the_certificate_is_not_used_for_a_join(lab: Lab, homelab: Homelab) -> None:
    """It routes every VM to the server, like a local DNS name or a router's forwarded port."""
    lab.reset("unjoined", servers=2, vip="unnamed")
    listed, own = lab.network.virtual, lab.env["K3S_EXISTING_NODE_IP"].split(",")[0]
    trusting(homelab.home, f"Host {listed}", f"  HostName {own}")

    run = homelab(K3S_EXISTING_NODE_IP=listed, SSH_KNOWN_HOSTS=None, NODE_ENABLED_1="0")

    assert run.exit_code == 0, run.text
    assert {"k3s-vm-pve2", NAME} <= ready_members(lab)
    assert server_of(lab, NAME) != f"https://{listed}:6443"
    assert homelab(K3S_EXISTING_NODE_IP=listed, SSH_KNOWN_HOSTS=None, NODE_ENABLED_1="0").exit_code == 0


# --- remembered servers ------------------------------------------------------------------------------------------


@pytest.fixture
def remembered(lab: Lab, homelab: Homelab, disks: int) -> list[str]:
    """The addresses of three servers that a run has seen; K3S_EXISTING_NODE_IP lists only the first."""
    lab.reset("self-founded", disks=disks)
    trusting(homelab.home)
    assert homelab(SSH_KNOWN_HOSTS=None).exit_code == 0
    return list(lab.k3s_servers.values())


@pytest.mark.parametrize("has_kubeconfig", [True, False])
def test_remembered_server_is_used_if_the_only_listed_one_is_off(
    lab: Lab, homelab: Homelab, via: str, has_kubeconfig: bool, remembered: list[str]
) -> None:
    first, second, _ = remembered
    lab.shell("pve1", "qm stop 100")
    kubeconfig = {} if has_kubeconfig else {"KUBECONFIG": None}

    run = homelab("--via", via, SSH_KNOWN_HOSTS=None, NODE_ENABLED_1="0", **kubeconfig)

    assert run.exit_code == 0, run.text
    assert run.out.count("already in cluster, skipping") == 2
    assert run.err.count(f"K3S_EXISTING_NODE_IP: skipping {first} (SSH to ubuntu@{first}") == 1
    assert f"; using k3s-vm-pve2 at {second} instead\n" in run.err


def test_stopped_servers_are_named_and_the_list_of_servers_is_not_blamed(
    lab: Lab, homelab: Homelab, remembered: list[str]
) -> None:
    settings = {"SSH_KNOWN_HOSTS": None, "K3S_EXISTING_NODE_IP": ",".join(remembered)}
    lab.shell("pve1", "qm stop 100")
    doctor = homelab("doctor", **settings)
    lab.shell("pve2", "qm stop 101")

    run = homelab("run", "pve3", **settings)

    assert doctor.out.startswith("k3s-vm-pve1 is stopped."), doctor.text
    assert (run.exit_code, "start k3s-vm-pve1 k3s-vm-pve2" in run.err) == (3, True), run.text
    assert "K3S_EXISTING_NODE_IP" not in doctor.text + run.text


def test_unlisted_servers_with_an_unknown_host_key_are_offered_and_not_blamed(lab: Lab, homelab: Homelab) -> None:
    lab.reset("healthy")
    homelab()
    lab.shell(OUTSIDE, "systemctl stop k3s")
    lab.fault("agent-missing")  # otherwise those servers are asked through their guest agents

    run = homelab("doctor", KUBECONFIG=None)

    assert re.search(r"k3s on \S+ failed: The connection to the server \S+ was refused\.\n", run.out), run.text
    assert re.search(
        "(?s)systemctl start --no-block k3s'.* set K3S_EXISTING_NODE_IP to another server .*: k3s-vm-pve1 at ", run.out
    )
    assert "known_hosts" not in run.out


@pytest.mark.parametrize("listed", ["address", "name"])
@with_one_disk
def test_only_listed_server_is_rebuilt_through_a_remembered_one(
    lab: Lab, homelab: Homelab, remembered: list[str], listed: str
) -> None:
    first, before = remembered[0], uuids(lab)
    trusting(homelab.home, "Host master", f"  HostName {first}")
    cannot_move_data(lab)
    lab.shell("pve1", "qm stop 100")

    run = homelab(
        *giving_up("pve1"), SSH_KNOWN_HOSTS=None, K3S_EXISTING_NODE_IP=first if listed == "address" else "master"
    )

    assert run.exit_code == 0, run.text
    assert [vmid for vmid, system in uuids(lab).items() if system != before[vmid]] == [100]
    assert ready_members(lab) == {"k3s-vm-pve1", "k3s-vm-pve2", NAME}
    assert homelab(SSH_KNOWN_HOSTS=None, K3S_EXISTING_NODE_IP=first if listed == "address" else "master").exit_code == 0


def test_vm_of_the_only_server_listed_is_created_again_and_joins_a_remembered_one(
    lab: Lab, homelab: Homelab, remembered: list[str]
) -> None:
    lab.shell("pve1", "qm stop 100 && qm destroy 100")
    until_not_ready(lab, "k3s-vm-pve1")

    run = homelab(SSH_KNOWN_HOSTS=None)

    assert run.exit_code == 0, run.text
    assert ready_members(lab) == {"k3s-vm-pve1", "k3s-vm-pve2", NAME}
    assert server_of(lab, "k3s-vm-pve1") == f"https://{remembered[1]}:6443"


@pytest.mark.parametrize("has_ssh", [True, False])
def test_listed_address_of_another_cluster_is_not_replaced_by_a_remembered_server(
    lab: Lab, homelab: Homelab, has_ssh: bool, remembered: list[str]
) -> None:
    lab.fault("other-cluster")
    other = lab.network.outside(90)
    if not has_ssh:
        trusting(homelab.home, f"Host {other}", f"  HostName {lab.network.outside(99)}")

    run = homelab(K3S_EXISTING_NODE_IP=other, SSH_KNOWN_HOSTS=None)

    assert run.exit_code == 3, run.text
    assert "); using " not in run.err
    assert ("K3S_EXISTING_NODE_IP points to another k3s cluster" if has_ssh else f"SSH to ubuntu@{other}") in run.err
    assert f"k3s-vm-pve2 at {remembered[1]}" in run.err or has_ssh
