"""Checks of free space and privileges before a VM is created."""

from __future__ import annotations

import shutil
import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest

from pvelab.lab import Lab
from support.output import cures
from support.scenarios.harness import Homelab, over_api_and_ssh
from support.scenarios.world import (
    NO_JOIN,
    ONLY_PVE3,
    before,
    forbid,
    limited_token,
    never_joined,
    nodes_with_running_vm,
    uuids,
    work_on,
)


def no_content(lab: Lab) -> None:
    lab.shell("pve3", "pvesm set vmdata --content rootdir")


def disabled(lab: Lab) -> None:
    lab.shell("pve1", "pvesm set local-lvm --disable 1")


def full(lab: Lab) -> None:
    lab.fault("storage-full", node="pve3", storage="vmdata")


def nothing(_lab: Lab) -> None:
    """Inject no fault, because the problem is in the settings."""


@pytest.mark.parametrize(
    ("breaks", "settings", "node", "said", "cure"),
    [
        (no_content, {}, "pve3", "pve3: storage vmdata does not accept VM disks", "pvesm set vmdata --content images,"),
        (disabled, {}, "pve1", "pve1: storage local-lvm is disabled", "pvesm set local-lvm --disable 0"),
        (full, {}, "pve3", "pve3: not enough space on storage vmdata", "Free some space on it"),
        (nothing, {"IMG_STORAGE_3": "tank"}, "pve3", "pve3: storage tank does not exist", "to one of: vmdata"),
        (nothing, {"VM_MEMORY_3": "60000"}, "pve3", "pve3: not enough memory for the VM", "VM_MEMORY_3"),
        (nothing, {"HOST_RESERVE_MIB": "6000"}, "pve3", "pve3: not enough memory for the VM", "NODE_ENABLED_3=0"),
        (
            nothing,
            {"VM_CORES_3": "64"},
            "pve3",
            "pve3: cannot give the VM 64 cores: the host has only 2 threads",
            "VM_CORES_3",
        ),
    ],
)
def test_node_without_room_gets_nothing_and_the_fix_is_shown(
    lab: Lab, homelab: Homelab, via: str, breaks: Callable[[Lab], None], settings: dict[str, str], node: str,
    said: str, cure: str,
) -> None:  # fmt: skip
    lab.reset("healthy", without=node)
    breaks(lab)

    run = homelab("--via", via, **settings, **NO_JOIN)

    assert run.exit_code == 3, run.text
    assert nodes_with_running_vm(lab) == sorted({"pve1", "pve2", "pve3"} - {node})
    assert said in run.err
    assert cure in run.err
    assert not [request for request in work_on(lab) if request.node == node]


def test_node_without_room_does_not_keep_another_from_getting_its_vm(lab: Lab, homelab: Homelab) -> None:
    full(lab)

    run = homelab(NODE_ENABLED_1="0", **NO_JOIN)

    assert (run.exit_code, nodes_with_running_vm(lab)) == (3, ["pve2"]), run.text
    assert not [request for request in work_on(lab) if request.node == "pve3"]


@pytest.mark.parametrize(
    ("without", "lacks"),
    [
        ("/vms", "VM.Allocate, VM.PowerMgmt, VM.Config.CPU, "),
        ("/storage/vmdata", "Datastore.AllocateSpace on /storage/vmdata"),
        ("/sdn/zones/localnetwork", "SDN.Use on /sdn/zones/localnetwork/vmbr0"),
    ],
)
def test_vm_keeps_its_os_when_the_token_may_not_rebuild_it(
    lab: Lab, homelab: Homelab, without: str, lacks: str
) -> None:
    lab.reset("stopped")
    never_joined(lab)
    there = uuids(lab)
    token = limited_token(lab, without)

    run = homelab("--via", "api", API_TOKEN=token, NODE_ENABLED_1="0", NODE_ENABLED_2="0", **NO_JOIN)

    assert uuids(lab) == there, run.text
    assert f"the API token lacks privileges: {lacks}" in run.text


START_ORDER = "qm set 102 --startup order=3"
RESERVED_TAG = "pvesh set /cluster/options --registered-tags homelab"


def test_vm_is_rebuilt_with_a_token_that_may_not_set_its_existing_options(lab: Lab, homelab: Homelab) -> None:
    lab.reset("stopped")
    never_joined(lab)
    lab.shell("pve3", f"{START_ORDER} && {RESERVED_TAG}")
    there = uuids(lab)

    run = homelab("--via", "api", API_TOKEN=limited_token(lab, ""), **ONLY_PVE3, **NO_JOIN)

    assert run.exit_code == 0, run.text
    assert uuids(lab)[102] != there[102], run.text


@pytest.mark.parametrize(
    ("prepared", "lacks", "cure"),
    [
        (START_ORDER, "Sys.Modify on /", "qm set 102 --delete startup"),
        (RESERVED_TAG, "Sys.Modify on / (needed to set the VM tags homelab", "Datacenter > Options"),
    ],
    ids=["start-order", "tags"],
)
def test_never_started_vm_is_kept_if_the_token_cannot_recreate_its_settings(
    lab: Lab, homelab: Homelab, prepared: str, lacks: str, cure: str
) -> None:
    lab.reset("half-built")
    lab.shell("pve3", prepared)
    there = uuids(lab)

    run = homelab("--via", "api", API_TOKEN=limited_token(lab, ""), **ONLY_PVE3, **NO_JOIN)

    assert uuids(lab) == there, run.text
    assert f"the API token lacks privileges: {lacks}" in run.text
    assert cure in run.err


def test_creation_does_not_start_if_the_token_lacks_privileges(lab: Lab, homelab: Homelab) -> None:
    token = limited_token(lab, "/sdn/zones/localnetwork")

    run = homelab("--via", "api", API_TOKEN=token, **NO_JOIN)

    assert run.exit_code == 1, run.text
    assert "the API token lacks privileges: SDN.Use on" in run.err
    assert lab.writes == []


def test_creation_does_not_start_if_the_token_loses_privileges_during_the_download(lab: Lab, homelab: Homelab) -> None:
    token = limited_token(lab, without="")
    moment = "POST /nodes/pve3/storage/local/download-url"
    before(lab, moment, lambda: forbid(lab, "/sdn/zones/localnetwork", "PVESDNUser"))

    run = homelab("--via", "api", API_TOKEN=token, **ONLY_PVE3, **NO_JOIN)

    assert run.exit_code == 1, run.text
    assert "the API token lacks privileges: SDN.Use on" in run.err
    assert lab.snapshot()["vms"] == {}


def told_once(lab: Lab) -> None:
    """Make the token's privileges readable only before the image is transferred."""
    unanswered = {"do": "error", "status": 500, "path": "/access/permissions", "text": "the connection was lost"}
    before(lab, "POST .*/download-url", lambda: lab.fault("on", **unanswered))


def test_vm_keeps_its_os_while_the_token_privileges_are_unknown(lab: Lab, homelab: Homelab) -> None:
    lab.reset("stopped")
    never_joined(lab)
    there = uuids(lab)
    told_once(lab)

    run = homelab("--via", "api", **ONLY_PVE3, **NO_JOIN)

    assert uuids(lab) == there, run.text
    assert "pve3" in nodes_with_running_vm(lab)
    assert "the connection was lost" in run.text


def test_first_vm_is_created_when_the_token_privileges_cannot_be_read_again(lab: Lab, homelab: Homelab) -> None:
    told_once(lab)

    run = homelab("--via", "api", **ONLY_PVE3, **NO_JOIN)

    assert (run.exit_code, nodes_with_running_vm(lab)) == (0, ["pve3"]), run.text


def test_no_vm_is_created_without_a_public_key(lab: Lab, homelab: Homelab, via: str, tmp_path: Path) -> None:
    assert not (tmp_path / ".ssh").exists()
    private = shutil.copy(lab.env["SSH_KEY_PATH"], tmp_path / "alone")
    settings = {**ONLY_PVE3, **NO_JOIN, "SSH_KEY_PATH": str(private), "SSH_PUBKEY_PATH": None}

    run = homelab("--via", via, **settings)

    assert run.exit_code == 1, run.text
    assert "no SSH public key for the VM" in run.err
    assert lab.writes == []
    (cure,) = cures(run.err)
    subprocess.run(
        ["bash", "-c", cure.removeprefix("To derive it from your private key, run: ")], check=True, timeout=60
    )
    assert homelab("--via", via, **settings).exit_code == 0


@over_api_and_ssh
def test_password_of_the_guest_is_set_and_never_shown(lab: Lab, homelab: Homelab, via: str) -> None:
    run = homelab("-v", "--via", via, CLOUD_PASSWORD="canary pass#1", **ONLY_PVE3, **NO_JOIN)

    assert run.exit_code == 0, run.text
    (vm,) = lab.snapshot()["vms"].values()
    assert vm["config"]["cipassword"].startswith("$5$")
    assert "canary" not in run.text
    assert "canary" not in str([request for request in lab.requests if request.via == "ssh"])


@over_api_and_ssh
def test_vm_is_kept_if_a_thick_zfs_pool_has_no_room_for_the_new_disk(lab: Lab, homelab: Homelab, via: str) -> None:
    lab.reset("stopped", disks=1)
    there = uuids(lab)
    lab.shell("pve3", "pvesh create /storage --storage tank --type zfspool --pool tank --content images")

    run = homelab("--via", via, IMG_STORAGE_3="tank", VM_DISK_SIZE_3="200G")

    assert "not enough space on storage tank: 220 GiB are needed" in run.err
    assert uuids(lab) == there
