"""`doctor` checks everything that a run needs, reports each problem with its fix, and changes nothing."""

from __future__ import annotations

import json
from typing import Any

import pytest

from pvelab.lab import Lab
from support.scenarios.harness import Homelab, Run
from support.scenarios.planted import FAULTS, TOGETHER, named
from support.scenarios.planting import ONLY_PVE2, Fault

CHECKED = "ok       access, privileges, CPU, memory, storage, network, keys, image"
K3S_CHECKED = "k3s   ok       access to the servers, settings for joining new VMs"
HEALTHY = [
    *(f"pve{number}  {CHECKED}" for number in (1, 2, 3)),
    K3S_CHECKED,
    "Checked 3 hosts: no problems found. Nothing was changed.",
]


def examined(run: Run) -> list[dict[str, Any]]:
    """Return doctor's findings, and check that the exit code agrees with them."""
    told = json.loads(run.out)
    assert told["exit_code"] == run.exit_code == (1 if told["findings"] else 0), run.text
    return list(told["findings"])


def is_told(fault: Fault, finding: dict[str, Any]) -> bool:
    """Return whether the fault is reported with the right location, severity and fix."""
    is_it = (finding["nodes"], finding["severity"]) == (fault.nodes, fault.severity)
    return is_it and fault.what in finding["what"] and fault.cure in finding["cure"]


@pytest.mark.parametrize("seed", ["fresh", "healthy"])
@pytest.mark.core
def test_healthy_configuration_has_no_findings_and_nothing_is_written(
    homelab: Homelab, lab: Lab, via: str, seed: str
) -> None:
    lab.reset(seed)

    run = homelab("doctor", "--via", via)

    assert (run.exit_code, run.err) == (0, "")
    assert run.out.splitlines() == HEALTHY
    assert lab.writes == []
    assert not (homelab.home / "state").exists()
    assert not (homelab.home / ".cache").exists()


@pytest.mark.parametrize("fault", FAULTS, ids=lambda fault: fault.name)
def test_each_fault_is_named_with_its_fix_and_nothing_else(homelab: Homelab, lab: Lab, fault: Fault) -> None:
    fault.plant(lab)
    planted = len(lab.writes)

    (told,) = examined(homelab("doctor", "--json", **fault.settings_in(lab)))

    assert is_told(fault, told), told
    assert lab.writes[planted:] == []


@pytest.mark.parametrize("names", TOGETHER, ids=lambda names: names[0])
def test_each_fault_is_reported_separately_over_ssh(homelab: Homelab, lab: Lab, names: tuple[str, ...]) -> None:
    faults = [named(name) for name in names]
    settings = {key: value for fault in faults for key, value in fault.settings_in(lab).items()}
    for fault in faults:
        fault.plant(lab)
    planted = len(lab.writes)

    told = examined(homelab("doctor", "--json", "--via", "ssh", **settings))

    assert [sum(is_told(fault, one) for one in told) for fault in faults] == [1] * len(faults), told
    assert len(told) == len(faults), told
    assert lab.writes[planted:] == []


def test_token_without_the_download_privilege_passes_the_checks(homelab: Homelab, lab: Lab) -> None:
    lab.fault("token-lacks", privileges="Sys.AccessNetwork+Sys.Modify")

    assert homelab("doctor").out.splitlines() == HEALTHY


def test_disabled_and_unselected_nodes_are_not_checked(homelab: Homelab, lab: Lab) -> None:
    lab.fault("bridge-missing", node="pve1", bridge="vmbr1")

    assert homelab("doctor", "--node", "pve3").exit_code == 0
    assert homelab("doctor", **ONLY_PVE2).out.startswith("pve2  ok")


@pytest.mark.parametrize("via", ["auto", "ssh"])
def test_running_node_with_unresponsive_ssh_is_reported(homelab: Homelab, lab: Lab, via: str) -> None:
    lab.fault("ssh-refused", node="pve3")

    (told,) = examined(homelab("doctor", "--json", "--via", via))

    assert told["nodes"] == ["pve3"]
    assert "On pve3, run:\n  systemctl status ssh\n" in told["cure"]


def test_no_node_passes_if_a_rejected_token_prevented_the_checks(homelab: Homelab, lab: Lab) -> None:
    wrong = lab.env["API_TOKEN"].rpartition("=")[0] + "=00000000-0000-0000-0000-000000000000"

    run = homelab("doctor", API_TOKEN=wrong)

    assert run.exit_code == 1
    assert run.out.splitlines()[0].startswith("all  error    Proxmox rejected the API token root@pam!lab: 401 ")
    assert run.out.splitlines()[-1] == "Checked 0 hosts: 1 problem found. Nothing was changed."


def test_machine_that_has_the_name_of_a_vm_in_k3s_is_reported(homelab: Homelab, lab: Lab) -> None:
    lab.reset("healthy")
    lab.shell("pve3", "qm set 102 --name renamed")
    lab.move_vm(102, "pve2")

    (told,) = examined(homelab("doctor", "--json"))

    assert (told["nodes"], told["what"]) == (["pve3"], "cannot create the VM")
    assert "kubectl get node k3s-vm-pve3" in told["cure"]


def test_findings_are_reported_in_a_table_with_the_fix_below_each(homelab: Homelab, lab: Lab) -> None:
    lab.fault("storage-full", node="pve2", storage="local-zfs")

    run = homelab("doctor", "--quiet")

    assert run.out.splitlines() == [
        f"pve1  {CHECKED}",
        f"pve3  {CHECKED}",
        K3S_CHECKED,
        "pve2  error    not enough space on storage local-zfs: 4 GiB are needed, but only 50 MiB are free",
        "               Free some space on it, or set IMG_STORAGE_2 (or STORAGE_2) to another storage.",
        "Checked 3 hosts: 1 problem found. Nothing was changed.",
    ]
    lab.clear_faults()
    assert homelab("doctor", "--quiet").text == ""


def test_run_reports_every_problem_on_a_node_and_writes_nothing_there(homelab: Homelab, lab: Lab, via: str) -> None:
    lab.fault("bridge-missing", node="pve1", bridge="vmbr1")
    lab.fault("storage-full", node="pve1", storage="local-lvm")

    run = homelab("--via", via, **{"NODE_ENABLED_2": "0"}, K3S_EXISTING_NODE_IP=None)

    assert run.exit_code == 3, run.text
    assert "error: pve1: bridge vmbr1 is missing: the host has only vmbr0" in run.err
    assert "error: pve1: not enough space on storage local-lvm: 4 GiB are needed, but only 50 MiB are free" in run.err
    assert [vm["node"] for vm in lab.snapshot()["vms"].values()] == ["pve3"]
    assert [one.what for one in lab.writes if "pve1" in one.what] == []
