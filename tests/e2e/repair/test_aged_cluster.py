"""A setup that has changed since its VMs were created: slower disks, expired certificates or another laptop."""

import pytest

from support.scenarios.harness import over_api_and_ssh
from support.scenarios.leaving_members import a_pod
from support.scenarios.releases import PRESENT, PREVIOUS
from support.scenarios.world import (
    ALL_MEMBERS,
    NAME,
    NO_JOIN,
    ONLY_PVE3,
    cannot_move_data,
    change,
    create,
    nodes_with_running_vm,
    power_off,
    ready_members,
    server_of,
    trusting,
    until_not_ready,
    uuids,
    vm_on,
    voters,
)

RESIZE = {"api": {"method": "PUT", "path": "/nodes/pve3/qemu/[0-9]+/resize"}, "ssh": {"command": "qm resize"}}
CONFIG = "/etc/rancher/k3s/config.yaml"
IMPATIENT = "command '/usr/bin/qemu-img resize -f qcow2 /mnt/nas/vm.qcow2 34359738368' failed: got timeout"
SLOW_START = "start failed: command '/usr/bin/kvm -id 102' failed: got timeout"


def join_one_vm(lab, homelab, servers=1, **settings):
    """Have homelab itself join the only VM, so that the VM has the token and configuration that homelab writes."""
    lab.reset("unjoined", servers=servers)
    assert homelab(**ONLY_PVE3, **settings).exit_code == 0


@over_api_and_ssh
def test_disk_that_grows_slowly_is_given_more_time(lab, homelab, via):
    lab.reset("fresh")
    lab.fault("on", do="task-error", times=2, text=IMPATIENT, **RESIZE[via])

    run = homelab("--via", via, **ONLY_PVE3, **NO_JOIN)

    assert run.exit_code == 0, run.text
    assert "size=10" in vm_on(lab, "pve3")[1]["config"]["scsi0"]  # 10G, or some MiB more


@pytest.mark.parametrize(
    ("via", "options"), [("api", []), ("ssh", []), ("api", ["--cron"])], ids=["api", "ssh", "cron"]
)
def test_vm_that_starts_slowly_is_not_rebuilt(lab, homelab, via, options):
    lab.reset("stopped")
    before = uuids(lab)
    lab.fault("task-fails", kind="qmstart", node="pve3", text=SLOW_START)

    run = homelab(*options, "--via", via, STOPPED_VM="start")

    assert (run.exit_code, uuids(lab)) == (3, before), run.text
    assert "cannot start VM" in run.err


def test_cron_deletes_no_vm_because_one_start_failed(lab, homelab):
    lab.reset("power-cut")
    before = uuids(lab)
    change(lab, 102, net0=vm_on(lab, "pve3")[1]["config"]["net0"].replace("vmbr0", "vmbr9"))

    runs = [homelab("--cron", **NO_JOIN) for _ in range(2)]

    assert [run.exit_code for run in runs] == [3, 3]
    assert uuids(lab) == before


def test_changing_the_dns_server_of_a_node_keeps_the_host_keys_of_its_vms(lab, homelab, shared_clock):
    lab.reset("fresh")
    assert homelab(**ONLY_PVE3).exit_code == 0
    change(lab, vm_on(lab, "pve3")[0], nameserver="192.0.2.53")
    power_off(lab, "pve3")

    run = homelab("--cron", BACKUP_DIR="off", **ONLY_PVE3)

    assert run.exit_code == 0, run.text
    assert ready_members(lab) == {"k3s-server", NAME}
    lab.shell(NAME, "systemctl stop k3s-agent")
    shared_clock.advance(120)
    assert homelab(**ONLY_PVE3).exit_code == 0  # it logs in
    assert ready_members(lab) == {"k3s-server", NAME}


def test_member_whose_certificate_has_expired_gets_a_new_one(lab, homelab, via, shared_clock):
    join_one_vm(lab, homelab)
    lab.shell(NAME, "rm -f /var/lib/rancher/k3s/agent/client-kubelet.crt")
    lab.shell(NAME, "systemctl restart --no-block k3s-agent")
    shared_clock.advance(300)
    assert NAME not in ready_members(lab)

    run = homelab("--via", via, **ONLY_PVE3)

    assert run.exit_code == 0, run.text
    assert ready_members(lab) == {"k3s-server", NAME}


def test_files_of_a_pod_that_waits_for_its_dead_machine_are_not_deleted(lab, homelab, shared_clock):
    lab.reset("healthy")
    lab.shell(NAME, "mkdir /srv/media; echo film > /srv/media/a")
    power_off(lab, "pve3")
    shared_clock.advance(900)
    media = {"name": "media", "hostPath": {"path": "/srv/media"}}
    pod = a_pod("media-0", volumes=[media], nodeSelector={"kubernetes.io/hostname": NAME})
    del pod["spec"]["nodeName"]
    create(lab, {**pod, "status": {"phase": "Pending"}})

    run = homelab()

    assert (run.exit_code, "kept /srv/media" in run.out) == (0, True), run.text
    assert lab.shell(NAME, "cat /srv/media/a") == "film\n"


def test_vm_in_a_vlan_is_rebuilt_only_if_it_can_be_found_afterwards(lab, homelab):
    lab.reset("stopped")
    card = f"{vm_on(lab, 'pve3')[1]['config']['net0']},tag=30"
    change(lab, 102, net0=card)
    before = uuids(lab)

    kept = homelab()

    assert (kept.exit_code, uuids(lab)) == (0, before), kept.text
    assert "set CLOUD_IP_CONFIG_3 to a static address" in kept.err


def test_laptop_without_the_setting_reports_the_existing_cluster(lab, homelab):
    lab.reset("self-founded")

    run = homelab("create-cluster", KUBECONFIG=None, **NO_JOIN)

    assert run.exit_code == 1
    assert "To join the VMs to the existing cluster, set K3S_EXISTING_NODE_IP=127." in run.err
    assert len(nodes_with_running_vm(lab)) == 3


@over_api_and_ssh
def test_vm_with_a_static_address_does_not_ask_a_name_server_that_only_its_node_reaches(lab, homelab, via):
    lab.reset("fresh")
    lab.shell("pve3", "echo 'nameserver 100.100.100.100' > /etc/resolv.conf")
    static = {"CLOUD_IP_CONFIG_3": f"ip={lab.network.guest(77)}/16,gw={lab.network.guest(254)}", **ONLY_PVE3, **NO_JOIN}

    refused = homelab("--via", via, **static)

    assert (refused.exit_code, uuids(lab)) == (1, {}), refused.text
    assert "Set CLOUD_NAMESERVER to a name server in your network" in refused.err
    assert homelab("--via", via, **static, CLOUD_NAMESERVER="192.0.2.53").exit_code == 0


def test_server_whose_token_was_rotated_gets_the_present_one(lab, homelab, shared_clock):
    join_one_vm(lab, homelab, servers=2, K3S_ROLE_3="server")
    settings = lab.shell(NAME, f"cat {CONFIG}").splitlines()
    (token,) = (line for line in settings if line.startswith("token:"))
    old = [line if line != token else f"{token.rpartition(':')[0]}:{'0' * 32}" for line in settings]
    lab.shell(NAME, "; ".join([f"rm {CONFIG}", *(f"echo '{line}' >> {CONFIG}" for line in old)]))
    lab.shell(NAME, "systemctl restart --no-block k3s")
    shared_clock.advance(300)
    assert NAME not in ready_members(lab)

    run = homelab(**ONLY_PVE3)

    assert run.exit_code == 0, run.text
    assert "restarting k3s with a new token" in run.steps
    assert ready_members(lab) == {*lab.k3s_servers, NAME}


def test_new_member_logs_in_to_the_private_registry_of_the_cluster(lab, homelab, via):
    lab.reset("unjoined")
    lab.shell("k3s-server", "echo 'configs: {registry.home: {auth: {password: x}}}' > /etc/rancher/k3s/registries.yaml")

    assert homelab("--via", via, **ONLY_PVE3).exit_code == 0

    assert "registry.home" in lab.shell(NAME, "cat /etc/rancher/k3s/registries.yaml")


def test_member_that_was_deleted_while_its_host_was_off_joins_again(lab, homelab, shared_clock):
    join_one_vm(lab, homelab)
    lab.fault("node-down", node="pve3")
    shared_clock.advance(3600)  # its token has expired by then
    lab.shell("k3s-server", f"kubectl delete node {NAME}")
    lab.clear_faults()
    shared_clock.advance(900)

    runs = [homelab("--cron", BACKUP_DIR="off", **ONLY_PVE3) for _ in range(2)]

    assert runs[-1].exit_code == 0, runs[-1].text
    assert ready_members(lab) == {"k3s-server", NAME}


def test_cron_leaves_k3s_alone_that_a_user_has_stopped(lab, homelab):
    lab.reset("healthy")
    lab.shell(NAME, "systemctl stop k3s-agent")
    until_not_ready(lab, NAME)

    runs = [homelab("--cron") for _ in range(2)]

    assert [run.exit_code for run in runs] == [3, 3]
    assert "k3s-agent is stopped in the VM, so someone may be working on it" in runs[0].text
    assert NAME not in ready_members(lab)
    assert homelab().exit_code == 0
    assert ready_members(lab) == ALL_MEMBERS


def test_disk_that_holds_volumes_of_the_clusters_own_storage_is_not_deleted(lab, homelab, shared_clock):
    """Drained and shut down for maintenance, the Node has only the pods of DaemonSets left."""
    lab.reset("healthy", disks=1)
    cannot_move_data(lab)
    before = uuids(lab)
    manager = a_pod("longhorn-manager-x1", volumes=[{"name": "disk", "hostPath": {"path": "/var/lib/longhorn/"}}])
    manager["metadata"]["ownerReferences"] = [{"apiVersion": "apps/v1", "kind": "DaemonSet", "name": "m", "uid": "1"}]
    create(lab, manager)
    lab.shell("k3s-server", f"kubectl drain {NAME} --ignore-daemonsets --delete-emptydir-data")
    lab.shell("pve3", "qm shutdown 102")
    shared_clock.advance(900)

    run = homelab()

    assert (run.exit_code, uuids(lab)) == (0, before), run.text
    assert "host path /var/lib/longhorn (pod " in run.out


def test_agents_follow_the_only_server_to_its_new_address(lab, homelab, shared_clock):
    lab.reset("healthy", datastore="sqlite", without="pve1+pve2")
    lab.shell("k3s-server", "echo 'disable-network-policy: true' >> /etc/rancher/k3s/config.yaml")  # or it would exit
    lab.fault("new-address", machine="k3s-server")
    lab.shell(NAME, "systemctl restart --no-block k3s-agent")
    shared_clock.advance(120)
    lab.wait_until(lambda: NAME not in ready_members(lab))  # the server marks it only after it has been up for a while
    trusting(homelab.home)
    new = lab.network.moved(1)

    run = homelab(K3S_EXISTING_NODE_IP=new, SSH_KNOWN_HOSTS=None, **ONLY_PVE3)

    assert run.exit_code == 0, run.text
    assert NAME in ready_members(lab)
    assert new in server_of(lab, NAME)


def test_server_gets_the_cluster_version_regardless_of_the_agent_version(lab, homelab):
    lab.reset("healthy", disks=1)

    run = homelab("--force-replace", "pve1", K3S_VERSION=PREVIOUS, NODE_ENABLED_2="0", NODE_ENABLED_3="0")

    assert run.exit_code == 0, run.text
    assert f"copying k3s {PRESENT}" in run.steps


def test_server_removed_while_stopped_rejoins_with_its_data_disk(lab, homelab, shared_clock):
    lab.reset("healthy")
    before = uuids(lab)
    lab.shell("pve1", "qm stop 100")
    lab.shell("k3s-server", "kubectl delete node k3s-vm-pve1")
    shared_clock.advance(900)

    run = homelab(STOPPED_VM="start")

    assert run.exit_code == 0, run.text
    assert uuids(lab) == before
    assert voters(lab) == ["k3s-server", "k3s-vm-pve1", "k3s-vm-pve2"]
