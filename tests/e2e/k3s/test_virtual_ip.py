"""K3S_VIP: the k3s servers share an address for the Kubernetes API."""

from __future__ import annotations

import json
import re
import shlex

import pytest

from pvelab.lab import Lab
from support.scenarios.harness import Homelab, Run
from support.scenarios.interruptions import killed_at_command
from support.scenarios.restore_small_home import ONE_NODE
from support.scenarios.saved_home import SavedHome
from support.scenarios.virtual_ip import holders, kubeconfig_url, scanned_changes, with_keepalived
from support.scenarios.world import address, before, power_off, ready_members, server_of, vm_on

FIRST, SECOND, THIRD = VMS = ("k3s-vm-pve1", "k3s-vm-pve2", "k3s-vm-pve3")
DROP_IN = "/etc/rancher/k3s/config.yaml.d/zz-homelab-vip.yaml"
CONFIG = "/etc/rancher/homelab/keepalived.conf"
OWN_KEEPALIVED = (
    "apt-get update; apt-get install -y keepalived; systemctl daemon-reload; "
    "echo 'vrrp_instance dns {{ virtual_router_id {} virtual_ipaddress {{ {} }} }}' > /etc/keepalived/keepalived.conf; "
    "systemctl start keepalived; sleep 10"
)


@pytest.fixture
def vip(lab: Lab) -> str:
    return lab.network.guest(200)


def succeeded(run: Run) -> Run:
    assert run.exit_code == 0, run.text
    return run


def k3s_starts(lab: Lab) -> list[str]:
    return [lab.shell(name, "systemctl show -p InvocationID --value k3s") for name in VMS]


def ssh_commands(lab: Lab, homelab: Homelab, *arguments: str, **settings: str) -> list[str]:
    """Return each SSH command that a run sends."""
    count = len(lab.requests)
    succeeded(homelab(*arguments, **settings))
    return sorted(request.what for request in lab.requests[count:] if request.via == "ssh")


def test_new_cluster_gets_the_address_without_a_restart_and_keeps_it_when_the_holder_fails(lab, homelab, vip):
    lab.reset("bare")
    new = {"K3S_VIP": vip, "K3S_EXISTING_NODE_IP": None}
    planned = succeeded(homelab("plan", "create-cluster", **new)).out
    assert f"+ {vip}" in planned.partition("Changes to k3s-vm-pve1, k3s-vm-pve2, k3s-vm-pve3:\n")[2], planned

    run = succeeded(homelab("create-cluster", **new))

    assert "restarting k3s" not in run.steps
    assert with_keepalived(lab) == set(VMS)
    assert kubeconfig_url(homelab.home / "kubeconfig") == f"https://{vip}:6443"
    assert vip not in server_of(lab, THIRD)
    assert vip not in lab.shell(THIRD, "cat /etc/rancher/k3s/config.yaml")
    settings = {"K3S_VIP": vip, "K3S_EXISTING_NODE_IP": ",".join(address(lab, name) for name in VMS)}
    (holder,) = holders(lab, vip)
    assert f"{vip} is held by {holder}" in succeeded(homelab("status", **settings)).text
    only_observing = ssh_commands(lab, homelab, "plan", **settings | {"K3S_VIP": ""})
    assert ssh_commands(lab, homelab, **settings) == only_observing

    power_off(lab, holder.removeprefix("k3s-vm-"))

    (successor,) = holders(lab, vip)
    assert json.loads(homelab("status", "--json", **settings).out)["virtual_ip"]["held_by"] == [successor]


def test_address_is_added_changed_and_removed_and_the_kubeconfig_follows(lab, homelab, vip):
    lab.reset("self-founded")
    succeeded(homelab("kubeconfig"))
    files = (homelab.home / "kubeconfig", homelab.home / ".kube/config")
    own_url = kubeconfig_url(files[0])
    starts = k3s_starts(lab)
    assert "Plan: 3 to restart k3s." in succeeded(homelab("plan", K3S_VIP=vip)).text
    assert "K3S_VIP is not applied yet" in homelab("doctor", K3S_VIP=vip).text
    assert "scheduled runs do not change it" in homelab("--cron", K3S_VIP=vip, BACKUP_DIR="off").text
    assert k3s_starts(lab) == starts
    urls_at_restarts = []
    before(lab, ".*restart --no-block k3s", lambda: urls_at_restarts.append(kubeconfig_url(files[0])), each=True)

    succeeded(homelab(K3S_VIP=vip))

    assert urls_at_restarts == [own_url] * 3
    assert len(holders(lab, vip)) == 1
    assert {kubeconfig_url(file) for file in files} == {f"https://{vip}:6443"}

    other = lab.network.guest(201)
    succeeded(homelab(K3S_VIP=other))

    assert (len(holders(lab, vip)), len(holders(lab, other))) == (0, 1)
    assert {kubeconfig_url(file) for file in files} == {f"https://{other}:6443"}

    starts = k3s_starts(lab)
    assert "would remove the virtual IP" in homelab("status").text
    succeeded(homelab())

    assert holders(lab, other) == []
    assert {kubeconfig_url(file) for file in files} == {own_url}
    assert k3s_starts(lab) == starts
    assert lab.shell(FIRST, f"ls {DROP_IN} /etc/systemd/system/k3s.service.d/homelab-vip.conf | cat") == ""
    assert "virtual IP" not in vm_on(lab, "pve1")[1]["config"]["description"]


def test_only_server_has_the_address_again_after_a_killed_run_a_rebuild_and_an_undo(lab, homelab, vip):
    lab.reset("self-founded", servers=1)
    succeeded(homelab("kubeconfig"))
    with killed_at_command("restart homelab-vip"):
        homelab(K3S_VIP=vip)
    assert vip not in kubeconfig_url(homelab.home / "kubeconfig")
    edited = homelab.home / ".kube/config"
    edited.write_text(f"{edited.read_text()}# my own note\n")

    assert "was edited, so it still points to" in succeeded(homelab(K3S_VIP=vip)).text

    assert vip in kubeconfig_url(homelab.home / "kubeconfig")
    assert vip not in edited.read_text()
    for arguments in (("--replace", FIRST), ("undo", FIRST, "--yes")):
        assert scanned_changes(lab, FIRST) == set()
        run = succeeded(homelab(*arguments, K3S_VIP=vip))
        assert "keepalived," not in run.text
        assert "pve1: installing keepalived" in run.steps
        lab.wait_until(lambda: holders(lab, vip) == [FIRST])
        succeeded(homelab("status", K3S_VIP=vip))


def install_earlier_configuration(lab: Lab, name: str, vip: str) -> None:
    """Give a server the notes of homelab 1.17, and a keepalived that knows no priorities."""
    host = name.removeprefix("k3s-vm-")
    vmid, vm = vm_on(lab, host)
    notes = re.sub(r"homelab: keepalived .*", "", vm["config"]["description"])
    lab.shell(host, f"qm set {vmid} --description {shlex.quote(notes)}")
    config = f"vrrp_instance k3s_api {{ nopreempt virtual_router_id 200 virtual_ipaddress {{ {vip} label eth0:vip }} }}"
    lab.shell(name, f"echo '{config}' > {CONFIG}; systemctl restart homelab-vip; sleep 9")


def test_earlier_servers_are_updated_in_turn_and_then_yield_the_address_to_a_better_one(lab, homelab, vip):
    lab.reset("self-founded")
    succeeded(homelab(K3S_VIP=vip))
    for name in VMS:
        install_earlier_configuration(lab, name, vip)
    starts = k3s_starts(lab)
    (holder,) = holders(lab, vip)
    assert "update the keepalived configuration" in succeeded(homelab("status", K3S_VIP=vip)).text
    at_restarts = []
    before(lab, ".*restart homelab-vip.*", lambda: at_restarts.append(holders(lab, vip)), each=True)

    succeeded(homelab("--cron", K3S_VIP=vip, BACKUP_DIR="off"))

    assert all("track_file" in lab.shell(name, f"cat {CONFIG}") for name in VMS)
    assert k3s_starts(lab) == starts
    (tainted,) = holders(lab, vip)
    settings = {"K3S_VIP": vip, f"K3S_TAINTS_{tainted[-1]}": "gpu=true:NoExecute"}

    succeeded(homelab("--yes", **settings))

    assert at_restarts == [[holder]] * 3
    lab.wait_until(lambda: holders(lab, vip) != [tainted])
    (drained,) = holders(lab, vip)

    with killed_at_command(" drain "):
        homelab("stop", drained, "--yes", **settings)

    assert set(holders(lab, vip)) == set(VMS) - {tainted, drained}


def test_two_servers_on_one_host_share_the_address(lab, homelab, vip):
    lab.reset("bare")
    second = {"NODE_2": "pve1", "VM_NAME_2": "second", "K3S_ROLE_2": "server", "K3S_ROLE_1": "server"}
    inherited = {key: None for key in lab.env if key.endswith("_2")}

    succeeded(homelab("create-cluster", K3S_VIP=vip, K3S_EXISTING_NODE_IP=None, **inherited | second))

    assert with_keepalived(lab) == {FIRST, "second", THIRD}
    assert len(holders(lab, vip)) == 1


def test_address_survives_an_upgrade_and_a_restore_on_a_new_vm(lab, homelab, vip):
    lab.reset("bare")
    home = SavedHome(lab, homelab, K3S_VIP=vip, **ONE_NODE)
    succeeded(home("create-cluster"))
    succeeded(home("upgrade", "--yes"))
    assert holders(lab, vip) == [FIRST]
    home.save()
    lab.fault("burnt-down")

    succeeded(home.restore())

    assert holders(lab, vip) == [FIRST]
    assert vip in kubeconfig_url(homelab.home / "kubeconfig")
    assert vip not in lab.shell(FIRST, "cat /etc/rancher/k3s/config.yaml")


def test_unusable_address_or_foreign_keepalived_is_refused_before_k3s_restarts(lab, homelab, vip):
    lab.reset("self-founded")
    starts = k3s_starts(lab)
    taken = lab.network.guest(201)
    lab.fault("neighbour", address=taken, mac="02:00:00:00:00:07", state="REACHABLE")
    assert "another machine on the network" in homelab("plan", K3S_VIP=taken).text
    assert "not a host address in a subnet" in homelab(K3S_VIP=lab.network.outside(77)).text
    lab.shell(THIRD, OWN_KEEPALIVED.format(51, lab.network.guest(202)))

    run = homelab(K3S_VIP=vip)

    assert run.exit_code == 3, run.text
    assert f"cannot set up the virtual IP on {THIRD}: the VM already runs keepalived" in run.text
    assert k3s_starts(lab) == starts
    assert holders(lab, vip) == []


def test_foreign_router_id_is_avoided_and_blocked_vrrp_is_reported(lab, homelab, vip):
    lab.reset("healthy")
    lab.shell("k3s-server", OWN_KEEPALIVED.format(200, lab.network.outside(53)))
    lab.fault("vrrp-blocked", machine=SECOND)
    vmid, vm = vm_on(lab, "pve2")
    lab.shell("pve2", f"qm set {vmid} --net0 {vm['config']['net0']},firewall=1")
    lab.shell("pve2", f"pvesh set /nodes/pve2/qemu/{vmid}/firewall/options --enable 1")

    run = homelab(K3S_VIP=vip)

    assert run.exit_code == 3, run.text
    assert f"is held by {FIRST} and {SECOND} at the same time" in run.text
    assert f"the Proxmox firewall of {SECOND} may block the virtual IP" in homelab("doctor", K3S_VIP=vip).text
    lab.clear_faults()
    succeeded(homelab(K3S_VIP=vip))
    assert len(holders(lab, vip)) == 1
    assert "virtual_router_id 201" in lab.shell(SECOND, "cat /etc/rancher/homelab/keepalived.conf")


def test_vms_join_at_a_server_while_nothing_answers_at_the_server_url(lab, homelab, vip):
    lab.reset("bare")

    run = homelab("create-cluster", K3S_SERVER_URL=vip, K3S_EXISTING_NODE_IP=None, NODE_ENABLED_3="0")

    assert ready_members(lab) == {FIRST, SECOND}, run.text
    assert "is not used" not in succeeded(run).text
    assert server_of(lab, SECOND) == f"https://{address(lab, FIRST)}:6443"
