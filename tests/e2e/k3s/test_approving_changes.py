"""Which changes a run announces, asks about, or leaves for later."""

from __future__ import annotations

import json

import pytest

from pvelab.lab import Lab
from support.scenarios.interruptions import killed_at_command
from support.scenarios.virtual_ip import holders
from support.scenarios.world import k3s, power_off

SERVER = "k3s-vm-pve1"
SECOND = "k3s-vm-pve2"
THIRD = "k3s-vm-pve3"
NO_PROXY = "--disable-kube-proxy"


@pytest.fixture
def vip(lab: Lab) -> str:
    return lab.network.guest(200)


def changes_in(run) -> dict[str, list[dict]]:
    return {node["vm"]: node["changes"] for node in json.loads(run.out)["nodes"]}


def test_virtual_ip_is_counted_down_and_backed_up_and_a_new_machine_asks_before_removing_it(lab, homelab, vip):
    lab.reset("self-founded", servers=1)
    assert "K3S_VIP is not applied" in homelab.at_terminal("n\n", K3S_VIP=vip).text
    assert holders(lab, vip) == []

    added = homelab.at_terminal("\n", K3S_VIP=vip)

    assert "back up the cluster and restart k3s on 1 node." in added.text
    assert f"k3s: {SERVER}:" not in added.text
    assert holders(lab, vip) == [SERVER]
    assert len(list(homelab.home.rglob("*change-of-k3s-options*"))) == 1
    (record,) = homelab.home.rglob("virtual-ips")
    assert record.read_text() == f"{vip}\n"
    record.unlink()

    for unconfirmed in (homelab("--yes"), homelab.at_terminal("\n")):
        assert unconfirmed.exit_code == 0, unconfirmed.text
        assert f"add K3S_VIP={vip} to .env" in unconfirmed.text
        assert holders(lab, vip) == [SERVER]
    assert homelab.at_terminal("y\n").exit_code == 0
    assert holders(lab, vip) == []


def test_without_a_terminal_only_flags_wait_and_a_schedule_sets_only_labels(lab, homelab, vip):
    lab.reset("self-founded", servers=1)
    keys = {"K3S_VIP": vip, "K3S_SERVER_ARGS": "--disable traefik", "K3S_LABELS_1": "disk=ssd"}

    def pending() -> list[str]:
        return [change["key"] for change in changes_in(homelab("plan", "--json", **keys))[SERVER]]

    assert homelab("--cron", BACKUP_DIR="off", **keys).exit_code == 0
    assert pending() == ["K3S_VIP", "K3S_SERVER_ARGS"]
    assert homelab(**keys).exit_code == 0
    assert pending() == ["K3S_SERVER_ARGS"]


def test_virtual_ip_that_is_added_again_survives_the_next_restart(lab, homelab, vip):
    lab.reset("self-founded", servers=1)
    keys = {"K3S_VIP": vip, "K3S_SERVER_ARGS": "--debug"}

    for settings in ({"K3S_VIP": vip}, {}, keys):
        assert homelab("--yes", **settings).exit_code == 0

    assert changes_in(homelab("plan", "--json", **keys))[SERVER] == []


def test_stopped_server_is_started_and_gets_its_changes_in_the_same_run(lab, homelab, vip):
    lab.reset("self-founded")
    power_off(lab, "pve3")
    keys = {"K3S_VIP": vip, "K3S_LABELS_3": "disk=ssd", "STOPPED_VM": "start"}
    assert "2 to restart k3s, 1 to start" in homelab("plan", **keys).out

    assert homelab(**keys).exit_code == 0

    assert k3s(lab)["nodes"][THIRD]["labels"]["disk"] == "ssd"
    assert len(holders(lab, vip)) == 1


def test_agents_fetch_a_server_flag_even_after_a_killed_run_and_outside_ones_are_named(lab, homelab):
    lab.reset("self-founded", servers=1)
    keys = {"K3S_SERVER_ARGS": NO_PROXY, **{key: None for key in lab.env if key.endswith("_3")}}
    assert f"restart the agents that are not in .env: {THIRD}" in homelab("plan", **keys).out
    with killed_at_command("restart --no-block k3s-agent"):
        homelab("--yes", **keys)
    assert k3s(lab)["fetched_flags"] == {}
    assert "1 to restart k3s, 1 unchanged" in homelab("plan", **keys).out

    resumed = homelab("--yes", **keys)

    assert resumed.exit_code == 0, resumed.text
    assert k3s(lab)["fetched_flags"] == {SECOND: [NO_PROXY]}
    assert len(list(homelab.home.rglob("*change-of-k3s-options*"))) == 1
    assert "2 unchanged" in homelab("plan", **keys).out


def test_plan_status_and_doctor_list_the_same_changes_and_keep_their_exit_codes(lab, homelab):
    lab.reset("self-founded")
    keys = {"K3S_SERVER_ARGS": "--disable traefik", "VM_MEMORY_1": "3072"}

    plan, status, doctor = (homelab(name, "--json", **keys) for name in ("plan", "status", "doctor"))

    assert [run.exit_code for run in (plan, status, doctor)] == [0, 0, 0], doctor.text
    assert changes_in(plan) == changes_in(status) == json.loads(doctor.out)["changes"]
    assert [(change["key"], change["new"], change["impact"]) for change in changes_in(plan)[SERVER]] == [
        ("K3S_SERVER_ARGS", "--disable=traefik", "k3s_restart"),
        ("VM_MEMORY_1", "3 GiB", "vm_restart"),
    ]
    for name in ("plan", "status", "doctor"):
        text = homelab(name, **keys).text
        assert all(words in text for words in ("--disable=traefik", "uninstalls Traefik", " 3 GiB")), text


def test_plan_of_a_new_cluster_shows_what_each_vm_gets(lab, homelab, vip, tmp_path):
    lab.reset("bare")
    script = tmp_path / "setup.sh"
    script.write_text("true\n")
    keys = {"K3S_SERVER_ARGS": NO_PROXY, "K3S_AGENT_ARGS": "--debug", "K3S_VIP": vip, "VM_SETUP_SCRIPT": str(script)}

    changes = changes_in(homelab("plan", "create-cluster", "--json", K3S_ROLE_3="agent", **keys))

    version, *settings, path = (change["new"] for change in changes[SERVER])
    assert "+k3s" in version
    assert settings == [vip, NO_PROXY]
    assert path.endswith("setup.sh")
    assert [change["new"] for change in changes[THIRD]] == [version, "--debug", path]
