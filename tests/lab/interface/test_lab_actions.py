"""The public methods of `Lab` that change or inspect the emulator."""

import json
import re
from contextlib import suppress

import pytest
import requests
from proxmoxer import ResourceException

from lab.lab_clients import PATIENCE_S, address, api, ssh, version
from pvelab.lab import Lab, LabBroken


def running_tasks(lab, node):
    found = lab.shell(node, f"pvesh get /nodes/{node}/tasks --source active --output-format json")
    return [(task["type"], task["id"]) for task in json.loads(found)]


def test_action_before_a_request_may_use_the_emulator_and_finishes_first(lab):
    def make_a_vm(request):
        if "qm list" in request.command_line:
            lab.shell("pve1", "qm create 100 --name first")

    lab.on_request(make_a_vm)

    assert "first" in ssh(lab, f"root@{address(lab)}", "qm list").stdout


def test_listener_that_fails_is_reported_at_the_next_reset(lab):
    def fails(_request):
        raise ValueError("a mistake in a test")

    lab.on_request(fails)
    assert version(lab).status_code == 500

    with pytest.raises(LabBroken, match="a mistake in a test"):
        lab.reset()


def test_something_happens_later_and_may_use_the_emulator(lab):
    lab.later(20, lambda: lab.shell("pve1", "touch /root/later"))
    lab.shell("pve1", "sleep 19")
    assert "/root/later" not in lab.files("pve1")

    lab.shell("pve1", "sleep 1")

    assert lab.files("pve1")["/root/later"] == 0


def test_vm_goes_off_without_a_task_and_is_on_another_node(lab):
    lab.reset("healthy")
    before = len(lab.shell("pve3", "pvesh get /nodes/pve3/tasks --output-format json"))

    lab.power_off(102)
    lab.move_vm(102, "pve2")

    assert lab.snapshot()["vms"][102]["status"] == "stopped"
    assert "k3s-vm-pve3" in lab.shell("pve2", "qm list")
    assert "102" not in lab.shell("pve3", "ls /etc/pve/qemu-server")
    assert len(lab.shell("pve3", "pvesh get /nodes/pve3/tasks --output-format json")) == before


def test_token_of_a_file_is_accepted(lab):
    token = "root@pam!mine=11111111-2222-3333-4444-555555555555"
    lab.accept_token(token)

    answer = requests.get(
        f"https://{address(lab)}:{lab.env['PROXMOX_PORT']}/api2/json/nodes",
        headers={"Authorization": f"PVEAPIToken={token}"},
        verify=lab.env["PROXMOX_CA_BUNDLE"],
        timeout=PATIENCE_S,
    )

    assert len(answer.json()["data"]) == 3


def test_foreign_task_runs_until_repaired_and_finished_tasks_are_forgotten(lab):
    lab.shell("pve3", "qm create 100")
    lab.fault("task-runs", node="pve3", kind="vzdump", vmid=100)
    assert running_tasks(lab, "pve3") == [("vzdump", "100")]

    lab.clear_faults()
    assert running_tasks(lab, "pve3") == []
    lab.fault("tasks-forgotten")
    assert json.loads(lab.shell("pve3", "pvesh get /nodes/pve3/tasks --output-format json")) == []


def test_tasks_of_a_kind_take_longer(lab):
    def takes(command):
        began = float(lab.shell("pve1", "date +%s"))
        lab.shell("pve1", command)
        return float(lab.shell("pve1", "date +%s")) - began

    usual = takes("qm create 100")
    lab.fault("slow-tasks", kind="qmcreate", seconds=100)

    assert takes("qm create 101") - usual >= 100


def test_k3s_cluster_is_gone_with_the_last_disk_that_had_its_data_until_a_backup_brings_it_back(lab):
    lab.reset("self-founded", servers=1)
    places = {number: vm["node"] for number, vm in lab.snapshot()["vms"].items()}
    vmid = next(number for number, node in places.items() if node == "pve1")
    (before,) = lab.snapshot()["k3s"]
    lab.shell("pve1", f"vzdump {vmid} --storage local --mode stop")
    for number, node in places.items():
        assert len(lab.snapshot()["k3s"]) == 1
        lab.shell(node, f"qm stop {number} && qm destroy {number}")

    assert lab.snapshot()["k3s"] == []

    archive = re.search(r"\S+/vzdump-qemu-\S+", lab.shell("pve1", "pvesm list local --content backup"))[0]
    lab.shell("pve1", f"qmrestore {archive} {vmid} && qm start {vmid}")
    lab.wait_until(lambda: lab.snapshot()["k3s"])
    assert lab.snapshot()["k3s"][0]["members"] == before["members"]


def test_lasting_fault_survives_the_clearing_of_other_faults_until_a_reset(lab: Lab) -> None:
    def has_agent(node: str) -> bool:
        (vm,) = api(lab).nodes(node).qemu.get()
        try:
            api(lab).nodes(node).qemu(vm["vmid"]).agent.ping.post()
        except ResourceException:
            return False
        return True

    lab.reset("healthy")
    lab.fault("agent-missing", vm="k3s-vm-pve1")
    lab.lasting_fault("agent-missing", vm="k3s-vm-pve2")
    lab.clear_faults()
    assert (has_agent("pve1"), has_agent("pve2")) == (True, False)

    lab.reset("healthy")
    assert has_agent("pve2")


def test_listening_ends_with_its_block_and_keeps_earlier_listeners(lab: Lab) -> None:
    always: list[str] = []
    meanwhile: list[str] = []
    lab.on_request(lambda arrival: always.append(arrival.path))

    with suppress(ZeroDivisionError), lab.listening(lambda arrival: meanwhile.append(arrival.path)):
        api(lab).version.get()
        raise ZeroDivisionError
    api(lab).pools.get()

    assert (always, meanwhile) == (["/version", "/pools"], ["/version"])
