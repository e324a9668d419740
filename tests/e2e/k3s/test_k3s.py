"""The version, role and labels that a VM gets in the cluster."""

from __future__ import annotations

import pytest

from pvelab.lab import Lab
from support.scenarios.harness import Homelab
from support.scenarios.releases import NEXT_RELEASE, PRESENT, PREVIOUS
from support.scenarios.world import (
    ALL_MEMBERS,
    NAME,
    ONLY_PVE3,
    address_of,
    cannot_move_data,
    giving_up,
    k3s,
    ready_members,
    servers,
    take_out,
    trusting,
    until_not_ready,
    use_k3s,
    uuids,
    vm_on,
    voters,
    when,
)

# --- versions and roles ------------------------------------------------------------------------------------------


@pytest.mark.core
def test_k3s_newer_than_the_cluster_is_refused_before_anything_is_installed(lab: Lab, homelab: Homelab) -> None:
    run = homelab(K3S_VERSION=NEXT_RELEASE, **ONLY_PVE3)

    assert run.exit_code == 3, run.text
    assert f"K3S_VERSION={NEXT_RELEASE} is newer than the cluster: the servers run {PRESENT}" in run.err
    assert f"Set K3S_VERSION to {PRESENT} or remove it" in run.err
    assert ready_members(lab) == {"k3s-server"}


def test_vm_gets_an_older_k3s_version_on_request(lab: Lab, homelab: Homelab) -> None:
    lab.reset("unjoined")

    run = homelab(K3S_VERSION=PREVIOUS, **ONLY_PVE3)

    assert run.exit_code == 0, run.text
    assert PREVIOUS in lab.shell(NAME, "k3s --version")


def test_vm_gets_the_version_of_the_oldest_server(lab: Lab, homelab: Homelab) -> None:
    lab.reset("unjoined", servers=3)
    use_k3s(lab, "k3s-server2", PREVIOUS)

    run = homelab(**ONLY_PVE3)

    assert run.exit_code == 0, run.text
    assert PREVIOUS in lab.shell(NAME, "k3s --version")


def test_version_of_a_dead_server_does_not_count(lab: Lab, homelab: Homelab) -> None:
    lab.reset("unjoined", servers=3)
    use_k3s(lab, "k3s-server2", PREVIOUS)
    lab.fault("server-off", machine="k3s-server2")
    until_not_ready(lab, "k3s-server2")

    run = homelab(K3S_ROLE_3="agent", **ONLY_PVE3)

    assert run.exit_code == 0, run.text
    assert PRESENT in lab.shell(NAME, "k3s --version")


def test_new_vms_get_their_zone_and_the_configured_roles_and_labels(lab: Lab, homelab: Homelab, via: str) -> None:
    roles = {"K3S_ROLE_1": "agent", "K3S_ROLE_2": "server", "K3S_ROLE_3": "server"}

    run = homelab("--via", via, K3S_LABELS_3="disk=ssd,example.com/rack=2", K3S_LABELS_2=f"{ZONE}=attic", **roles)

    assert run.exit_code == 0, run.text
    assert servers(lab) == {"k3s-server", "k3s-vm-pve2", "k3s-vm-pve3"}
    tags = {vm["config"]["name"]: vm["config"]["tags"] for vm in lab.snapshot()["vms"].values()}
    assert tags == {
        "k3s-vm-pve1": "homelab;homelab-agent",
        "k3s-vm-pve2": "homelab;homelab-server",
        "k3s-vm-pve3": "homelab;homelab-server",
    }
    assert [labels_of(lab, f"k3s-vm-pve{n}")[ZONE] for n in (1, 2, 3)] == ["pve1", "attic", "pve3"]
    assert {"disk": "ssd", "example.com/rack": "2"}.items() <= labels_of(lab, NAME).items()


def test_role_of_a_vm_whose_node_is_gone_is_read_from_its_tag(lab: Lab, homelab: Homelab, via: str) -> None:
    homelab("--via", via, K3S_ROLE_1="agent", NODE_ENABLED_2="0", NODE_ENABLED_3="0")
    take_out(lab, "k3s-vm-pve1")

    run = homelab("--via", via)

    assert run.exit_code == 0, run.text
    assert ready_members(lab) == ALL_MEMBERS
    assert servers(lab) == {"k3s-server", "k3s-vm-pve2", "k3s-vm-pve3"}


def test_two_remaining_voters_are_reported_if_a_server_did_not_join(lab: Lab, homelab: Homelab, via: str) -> None:
    lab.fault("join-fails", how="k3s-crash", vm="k3s-vm-pve1")

    run = homelab("--via", via, NODE_ENABLED_3="0")

    assert run.exit_code == 3, run.text
    assert voters(lab) == ["k3s-server", "k3s-vm-pve2"]
    assert "the cluster has only two voting servers: k3s-server and k3s-vm-pve2" in run.err

    lab.clear_faults()
    again = homelab("--via", via, NODE_ENABLED_3="0")
    assert again.exit_code == 0, again.text
    assert voters(lab) == ["k3s-server", "k3s-vm-pve1", "k3s-vm-pve2"]


def has_joined(lab: Lab) -> None:
    """Return whether k3s in the VM still has a cluster's CA."""
    shown = f"curl -sk https://{lab.k3s_servers['k3s-server']}:6443/cacerts"
    folder = "/var/lib/rancher/k3s/server/tls"
    lab.shell(NAME, f"mkdir -p {folder} && {shown} > {folder}/server-ca.crt")


def silent_until_given_up(lab: Lab, late: str, failing: str) -> None:
    """Block logins to one VM until homelab has stopped reading the log of another."""
    lab.fault("guest-ssh", machine=late)
    looks: list[int] = []

    def is_given_up() -> bool:
        looks.append(sum(asked.node == failing and "journalctl" in asked.what for asked in lab.requests))
        return looks[-1] > 1 and looks[-100:] == 100 * looks[-1:]

    when(lab, is_given_up, lab.clear_faults)


def test_server_role_passes_to_a_waiting_node_after_a_failed_join(lab: Lab, homelab: Homelab) -> None:
    lab.fault("join-fails", how="k3s-crash", vm="k3s-vm-pve1")
    silent_until_given_up(lab, late=NAME, failing="k3s-vm-pve1")

    run = homelab(VM_START_TIMEOUT="3000")

    assert run.exit_code == 3, run.text
    assert f"{NAME}: will join as a server in place of pve1" in run.err
    assert lab.shell("k3s-vm-pve1", "systemctl is-enabled k3s || true") == "disabled\n"
    assert voters(lab) == ["k3s-server", "k3s-vm-pve2", NAME]
    assert "two voting servers" not in run.text


def test_vm_that_did_not_become_a_server_becomes_an_agent_with_one_service(lab: Lab, homelab: Homelab) -> None:
    lab.reset("unjoined")
    lab.fault("join-fails", how="k3s-crash", vm=NAME)
    assert homelab(K3S_ROLE_3="server", **ONLY_PVE3).exit_code == 3
    lab.clear_faults()
    has_joined(lab)

    run = homelab(K3S_ROLE_3="agent", **ONLY_PVE3)

    assert run.exit_code == 0, run.text
    assert ready_members(lab) == {"k3s-server", NAME}
    there = set(lab.shell(NAME, "ls /etc/systemd/system").split())
    assert not there & {"k3s.service", "k3s.service.env"}


def test_new_server_stays_enabled_if_the_cluster_cannot_be_queried(lab: Lab, homelab: Homelab) -> None:
    lab.reset("unjoined")
    when(lab, lambda: NAME in str(k3s(lab)["members"]), lambda: lab.fault("server-off", machine="k3s-server"))

    run = homelab(K3S_ROLE_3="server", **ONLY_PVE3)

    assert run.exit_code == 3, run.text
    assert f"{NAME} is not joined: it did not become Ready" in run.err
    assert lab.shell(NAME, "systemctl is-enabled k3s") == "enabled\n"


def test_server_that_votes_in_etcd_without_a_node_is_not_stopped_and_joins_the_next_time(
    lab: Lab, homelab: Homelab
) -> None:
    lab.reset("unjoined")
    trouble = {"kind": "containerd", "machine": NAME}
    when(lab, lambda: NAME in str(k3s(lab)["members"]), lambda: lab.fault("k3s-trouble", **trouble))

    run = homelab(K3S_ROLE_3="server", **ONLY_PVE3)

    assert run.exit_code == 3, run.text
    assert f"{NAME} is not joined: " in run.err
    assert lab.shell(NAME, "systemctl is-enabled k3s") == "enabled\n"

    lab.clear_faults()
    again = homelab(K3S_ROLE_3="agent", **ONLY_PVE3)

    assert f"{NAME} joined cluster again as server" in again.out
    assert f"{NAME} is still a k3s server" in again.text
    assert voters(lab) == ["k3s-server", NAME]


def test_cluster_without_etcd_takes_agents_only(lab: Lab, homelab: Homelab) -> None:
    lab.reset("unjoined", datastore="sqlite")

    run = homelab(NODE_ENABLED_1="0")

    assert run.exit_code == 0, run.text
    assert ready_members(lab) == ALL_MEMBERS - {"k3s-vm-pve1"}
    assert servers(lab) == {"k3s-server"}


def test_server_joins_a_cluster_on_sqlite_only_after_the_printed_conversion(lab: Lab, homelab: Homelab) -> None:
    lab.reset("fresh", datastore="sqlite")

    run = homelab(K3S_ROLE_3="server", **ONLY_PVE3)

    assert run.exit_code == 1
    assert f"{NAME} cannot become a k3s server: the cluster uses SQLite, so only agents can join" in run.err
    assert "Set K3S_ROLE_3=agent" in run.err
    assert lab.writes == []
    assert ready_members(lab) == {"k3s-server"}

    assert homelab("backup", **ONLY_PVE3).exit_code == 0
    for line in run.err.splitlines():
        if "sudo " in line:
            lab.shell("k3s-server", line.strip())
    run = homelab(K3S_ROLE_3="server", NODE_ENABLED_1="0")

    assert run.exit_code == 0, run.text
    assert servers(lab) == ready_members(lab) == {"k3s-server", "k3s-vm-pve2", NAME}


def test_existing_vm_does_not_become_a_server_of_a_cluster_without_etcd(lab: Lab, homelab: Homelab) -> None:
    lab.reset("unjoined", datastore="sqlite")

    run = homelab(K3S_ROLE_3="server", **ONLY_PVE3)

    assert run.exit_code == 3
    assert f"{NAME} is not joined: it cannot become a k3s server: the cluster uses SQLite" in run.err
    assert lab.shell(NAME, "ls /etc/rancher/k3s 2>&1 || true").startswith("ls: cannot access")


def test_server_of_a_cluster_without_etcd_is_left_as_it_is(lab: Lab, homelab: Homelab) -> None:
    """It may hold the cluster's data, and a user may have deleted its Node."""
    lab.reset("unjoined", datastore="sqlite")
    unit = "/etc/systemd/system/k3s.service"
    lab.shell(NAME, f"touch {unit}")
    has_joined(lab)

    run = homelab(**ONLY_PVE3)

    assert run.exit_code == 3
    assert f"{NAME} is not joined: it cannot become a k3s server: the cluster uses SQLite" in run.err
    assert lab.shell(NAME, f"ls {unit}")


def test_new_server_copies_settings_from_the_unit_and_drop_ins(lab: Lab, homelab: Homelab, via: str) -> None:
    drop_in, unit = "/etc/rancher/k3s/config.yaml.d/net.yaml", "/etc/systemd/system/k3s.service"
    lab.reset("unjoined", flags="flannel-backend=host-gw+disable-network-policy=true")
    lab.shell("k3s-server", "rm /etc/rancher/k3s/config.yaml && mkdir -p /etc/rancher/k3s/config.yaml.d")
    lab.shell("k3s-server", f"echo 'flannel-backend: host-gw' > {drop_in}")
    lab.shell("k3s-server", f"echo 'ExecStart=/usr/local/bin/k3s server --disable-network-policy' >> {unit}")

    run = homelab("--via", via, K3S_ROLE_3="server", **ONLY_PVE3)

    config = lab.shell(NAME, "cat /etc/rancher/k3s/config.yaml")
    assert "flannel-backend: host-gw" in config, run.text
    assert "disable-network-policy: true" in config
    assert ready_members(lab) == {"k3s-server", NAME}


ZONE = "topology.kubernetes.io/zone"


def labels_of(lab: Lab, name: str) -> dict[str, str]:
    return dict(k3s(lab)["nodes"][name]["labels"])


def test_member_is_given_the_labels_that_it_lacks_once(lab: Lab, homelab: Homelab) -> None:
    lab.reset("healthy")
    lab.shell("k3s-server", f"kubectl label node {NAME} {ZONE}- failure-domain.beta.kubernetes.io/zone-")

    assert (
        f"Changes to {NAME}:\n  label  + disk=ssd  K3S_LABELS_3\n  label  + gpu=      K3S_LABELS_3"
        in homelab("--dry-run", K3S_LABELS_3="disk=ssd,gpu=").out
    )
    assert (
        "pve3: a run would add the label disk=ssd, add the label gpu="
        in homelab("status", K3S_LABELS_3="disk=ssd,gpu=").out
    )
    run = homelab(K3S_LABELS_3="disk=ssd,gpu=")
    assert run.exit_code == 0, run.text
    assert f"{NAME} now has the labels disk=ssd, gpu=" in run.out
    assert {"disk": "ssd", "gpu": ""}.items() <= labels_of(lab, NAME).items()
    assert ZONE not in labels_of(lab, NAME)

    assert "has the labels" not in homelab(K3S_LABELS_3="disk=ssd,gpu=").out


def test_member_that_cannot_be_labelled_still_joins(lab: Lab, homelab: Homelab) -> None:
    lab.reset("healthy")
    lab.fault("on", do="error", command="k3s kubectl label", node="k3s-server", status=1, text="Error: forbidden")

    run = homelab(K3S_LABELS_3="disk=ssd")

    assert run.exit_code == 3, run.text
    assert f"cannot set the labels disk=ssd on {NAME}" in run.out


@pytest.mark.parametrize("count", [2, 4])
def test_even_number_of_servers_is_warned_about_before_and_after_the_join(
    lab: Lab, homelab: Homelab, count: int
) -> None:
    lab.reset("unjoined", servers=count - 1)

    run = homelab(K3S_ROLE_3="server", **ONLY_PVE3)

    assert len(voters(lab)) == count
    assert run.exit_code == (3 if count == 2 else 0), run.text
    assert f"the cluster will have {count} voting servers" in run.err
    last = "the cluster has only two voting servers" if count == 2 else f"the cluster has {count} voting servers"
    assert last in run.text


def test_existing_member_keeps_its_role_when_the_configured_role_changes(lab: Lab, homelab: Homelab) -> None:
    lab.reset("healthy")

    run = homelab(K3S_ROLE_3="server")

    assert run.exit_code == 0, run.text
    assert f"{NAME} is still a k3s agent: K3S_ROLE_3=server does not change the role" in run.out
    assert (
        "To rebuild it as a server (your files stay on the old OS disk), run:" in run.err
        and f"poetry run python -m homelab.main --env {homelab.home}/lab.env rebuild {NAME}" in run.err
    )
    assert "4 voting servers" not in run.text
    assert lab.writes == []


def test_running_member_is_kept_and_reported_as_running_when_it_could_not_rejoin_after_a_rebuild(
    lab: Lab, homelab: Homelab, via: str
) -> None:
    lab.reset("healthy", disks=1)
    before = uuids(lab)

    run = homelab("--via", via, "--force-replace", "pve3", K3S_VERSION=NEXT_RELEASE)

    assert run.exit_code == 3, run.text
    assert f"cannot rebuild VM {NAME} (vmid=102): K3S_VERSION={NEXT_RELEASE} is newer than the cluster" in run.out
    assert f"{NAME} already in cluster, skipping" in run.out
    assert "3 of 3 VMs running" in run.out
    assert uuids(lab) == before


# --- the server that the token comes from ------------------------------------------------------------------------


def test_listed_server_is_deleted_through_another_one_by_the_very_first_command(lab: Lab, homelab: Homelab) -> None:
    lab.reset("healthy")
    vmid, _ = vm_on(lab, "pve1")
    trusting(homelab.home)
    settings = {"K3S_EXISTING_NODE_IP": address_of(lab, "pve1"), "SSH_KNOWN_HOSTS": None}

    run = homelab.delete("pve1", str(vmid), "--yes", **settings)

    assert run.exit_code == 0, run.text
    assert address_of(lab, "pve2") in run.out.partition("K3S_EXISTING_NODE_IP=")[2]
    assert ready_members(lab) == ALL_MEMBERS - {"k3s-vm-pve1"}
    assert homelab("status", NODE_ENABLED_1="0", **settings).exit_code == 0


def test_listed_server_is_kept_if_no_other_one_accepts_a_login(lab: Lab, homelab: Homelab) -> None:
    lab.reset("healthy")
    vmid, _ = vm_on(lab, "pve1")
    trusting(homelab.home, "Host master", f"  HostName {address_of(lab, 'pve1')}")
    for machine in ("k3s-server", "k3s-vm-pve2", "k3s-vm-pve3"):
        lab.shell(machine, "rm /home/ubuntu/.ssh/authorized_keys; systemctl stop qemu-guest-agent || true")

    run = homelab.delete("pve1", str(vmid), "--yes", K3S_EXISTING_NODE_IP="master", SSH_KNOWN_HOSTS=None)

    assert run.exit_code == 1, run.text
    assert "cannot query any k3s server" in run.err
    assert (vmid in lab.snapshot()["vms"], ready_members(lab)) == (True, ALL_MEMBERS)


def test_vm_is_not_rebuilt_with_a_k3s_that_is_too_old_for_the_cluster(lab: Lab, homelab: Homelab) -> None:
    lab.reset("stopped", disks=1)
    cannot_move_data(lab)
    before = uuids(lab)

    run = homelab(*giving_up("pve3"), K3S_VERSION="v1.27.16+k3s1")

    assert f"K3S_VERSION=v1.27.16+k3s1 is too old for the cluster: the servers run {PRESENT}" in run.err
    assert uuids(lab) == before
    assert ready_members(lab) == ALL_MEMBERS
