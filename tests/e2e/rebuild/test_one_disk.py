"""VMs with one disk, as earlier versions created them, stay the same k3s node through a rebuild."""

from __future__ import annotations

import re

import pytest

from pvelab.lab import Lab
from support.scenarios import world
from support.scenarios.harness import Homelab
from support.scenarios.interruptions import left_over
from support.scenarios.long_waits import with_sparse_polling
from support.scenarios.one_disk import AGENT, SERVER, member, with_photo
from support.scenarios.world import (
    ALL_MEMBERS,
    break_os,
    cannot_move_data,
    k3s,
    power_off,
    ready_members,
    system_disk,
    until_not_ready,
    vm_on,
)


@pytest.mark.parametrize(
    ("seed", "options", "name", "down", "via"),
    [
        pytest.param("healthy", {}, AGENT, "qm suspend 102", "ssh", id="paused-agent"),
        pytest.param("healthy", {}, SERVER, "qm stop 100", "api", id="one-of-three-servers"),
        pytest.param("self-founded", {"servers": 1}, SERVER, "qm stop 100", "api", id="only-server"),
    ],
)
def test_stuck_vm_is_the_same_k3s_node_with_its_volumes_after_a_rebuild_and_an_undo(
    lab: Lab, homelab: Homelab, seed: str, options: dict[str, int], name: str, down: str, via: str
) -> None:
    lab.reset(seed, disks=1, **options)
    node, members = name.removeprefix("k3s-vm-"), ready_members(lab)
    with_photo(lab, name)
    before, old_system = member(lab, name), system_disk(vm_on(lab, node)[1])
    assert homelab().exit_code == 0
    lab.shell(node, down)

    planned, run = homelab("plan"), homelab("--via", via)

    assert "the VM is started first, to copy up to " in planned.out
    assert run.exit_code == 0, run.text
    assert ") rebuilt (" in run.out and "joined" not in run.out
    assert re.search(rf"keeps its old disk \({old_system}, \d+ GiB\), which may hold the only copy", run.out), run.out
    assert system_disk(vm_on(lab, node)[1]) != old_system
    assert (member(lab, name), ready_members(lab), left_over(lab)) == (before, members, {})
    assert homelab("undo", name, "--yes").exit_code == 0
    assert (member(lab, name), system_disk(vm_on(lab, node)[1])) == (before, old_system)


@pytest.mark.parametrize("option", ["--replace", "--force-replace"])
def test_requested_rebuild_of_a_running_vm_with_a_volume_keeps_its_identity(
    lab: Lab, homelab: Homelab, option: str
) -> None:
    lab.reset("healthy", disks=1)
    with_photo(lab, SERVER)
    before, old_system = member(lab, SERVER), system_disk(vm_on(lab, "pve1")[1])

    run = homelab(option, SERVER)

    assert run.exit_code == 0, run.text
    assert system_disk(vm_on(lab, "pve1")[1]) != old_system
    assert (member(lab, SERVER), ready_members(lab)) == (before, ALL_MEMBERS)


def test_vm_that_proxmox_cannot_start_with_its_old_os_is_the_same_member_too(lab: Lab, homelab: Homelab) -> None:
    lab.reset("healthy", disks=1)
    with_photo(lab, AGENT)
    before = member(lab, AGENT)
    power_off(lab, "pve3")
    lab.fault("task-fails", kind="qmstart", node="pve3")
    world.before(lab, "(POST|PUT) /nodes/pve3/qemu/102/resize", lab.clear_faults)  # it has the new disk then

    run = homelab()

    assert (run.exit_code, "its k3s data will be copied from its old disk" in run.text) == (0, True), run.text
    assert (member(lab, AGENT), ready_members(lab)) == (before, ALL_MEMBERS)


@with_sparse_polling
@pytest.mark.parametrize("hardware", ["--machine pc", "--machine q35", "--usb0 host=1a86:7523"])
def test_os_that_no_longer_boots_and_has_no_volumes_stays_the_member_unless_its_hardware_is_untried(
    lab: Lab, homelab: Homelab, hardware: str
) -> None:
    lab.reset("stopped", disks=1)
    before = k3s(lab)["nodes"][AGENT]["uid"]
    lab.shell("pve3", f"qm set 102 {hardware}")
    lab.fault("broken-system", vm=AGENT)

    run = homelab(*(("--replace", AGENT) if "usb" in hardware else ()))  # added hardware needs --replace

    assert run.exit_code == 0, run.text
    assert ("will join as a new k3s node, because its k3s data cannot be preserved" in run.text) == (
        hardware != "--machine pc"
    )
    assert (k3s(lab)["nodes"][AGENT]["uid"] != before) == (hardware != "--machine pc")
    assert ready_members(lab) == ALL_MEMBERS


@with_sparse_polling
@pytest.mark.parametrize(
    ("seed", "name", "boots"),
    [("stopped", AGENT, False), ("stopped-server", SERVER, True)],
    ids=["agent-does-not-boot", "server-boots"],
)
def test_vm_whose_data_cannot_be_copied_keeps_its_os_until_the_rebuild_is_forced(
    lab: Lab, homelab: Homelab, seed: str, name: str, boots: bool
) -> None:
    lab.reset(seed, disks=1)
    node = name.removeprefix("k3s-vm-")
    before, old_system = k3s(lab)["nodes"][name]["uid"], system_disk(vm_on(lab, node)[1])
    cannot_move_data(lab)
    if not boots:
        lab.fault("broken-system", vm=name)

    run = homelab()

    assert (run.exit_code, "Input/output error" in run.text) == (0 if boots else 3, True), run.text
    assert (k3s(lab)["nodes"][name]["uid"], system_disk(vm_on(lab, node)[1])) == (before, old_system)
    assert f"rebuild {name} --force" in run.text
    forced = homelab("--force-replace", name)
    assert (forced.exit_code, ready_members(lab)) == (0, ALL_MEMBERS), forced.text
    assert k3s(lab)["nodes"][name]["uid"] != before
    assert vm_on(lab, node)[1]["config"]["unused0"] == old_system


@with_sparse_polling
def test_scheduled_run_leaves_a_long_copy_to_a_manual_run(lab: Lab, homelab: Homelab) -> None:
    lab.reset("healthy", disks=1)
    with_photo(lab, AGENT)
    lab.fault("pod-data", machine=AGENT, gib=16)
    before, disks = member(lab, AGENT), vm_on(lab, "pve3")[1]["config"].keys()
    break_os(lab)

    for _ in range(2):
        power_off(lab, "pve3")
        until_not_ready(lab, AGENT)
        run = homelab("--cron", BACKUP_DIR="off")
        lab.clear_faults()

    assert "16 GiB of k3s data may take more than 10 minutes to copy" in run.out
    assert f"rebuild {AGENT}" in run.text
    assert (vm_on(lab, "pve3")[1]["config"].keys(), ready_members(lab)) == (disks, ALL_MEMBERS)
    assert ") rebuilt (" in homelab("--replace", AGENT).out
    assert member(lab, AGENT) == before


@pytest.mark.parametrize("is_started", [False, True], ids=["off", "started-by-its-owner"])
def test_rolled_back_server_discards_its_old_data_and_rejoins(lab: Lab, homelab: Homelab, is_started: bool) -> None:
    lab.reset("healthy", disks=1)
    before = k3s(lab)["nodes"][SERVER]["uid"]
    lab.shell("pve1", "qm snapshot 100 earlier")
    lab.shell("k3s-server", "kubectl label node k3s-server later=yes")
    lab.shell("pve1", "qm rollback 100 earlier")
    if is_started:
        lab.shell("pve1", "qm start 100")
        lab.wait_until(lambda: lab.shell(SERVER, "systemctl is-active ssh || true") == "active\n")
        lab.shell(SERVER, "systemctl stop k3s")
        until_not_ready(lab, SERVER)
    lost = k3s(lab)["lost_writes"]

    run = homelab(*(("--replace", SERVER) if is_started else ()))

    assert run.exit_code == 0, run.text
    assert k3s(lab)["nodes"][SERVER]["uid"] != before
    assert (ready_members(lab), k3s(lab)["lost_writes"]) == (ALL_MEMBERS, lost if is_started else [])


@pytest.mark.core
def test_k3s_of_a_server_is_not_stopped_for_the_copy_while_another_server_is_down(lab: Lab, homelab: Homelab) -> None:
    lab.reset("healthy", disks=1)
    lab.shell("pve2", "qm stop 101")
    until_not_ready(lab, "k3s-vm-pve2")
    before = vm_on(lab, "pve1")[1]["config"].keys()

    run = homelab("--node", "pve1", "--replace", SERVER)

    assert run.exit_code == 3, run.text
    assert "these servers are already down: k3s-vm-pve2" in run.text
    assert vm_on(lab, "pve1")[1]["config"].keys() == before
