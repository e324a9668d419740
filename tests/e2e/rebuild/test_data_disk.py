"""The data disk lets a rebuilt VM rejoin k3s as the same node."""

from __future__ import annotations

import re
import shlex
import shutil
from typing import Any

import pytest

from pvelab.lab import Lab
from support.scenarios.harness import Homelab
from support.scenarios.interruptions import killed_at_command, left_over
from support.scenarios.long_waits import with_sparse_polling
from support.scenarios.world import (
    ALL_MEMBERS,
    ONLY_PVE3,
    address_of,
    before,
    k3s,
    ready_members,
    servers,
    system_disk,
    vm_on,
)

PVE3 = "k3s-vm-pve3"
VOLUME = "/var/lib/rancher/k3s/storage/pvc-1/photo"


def identity(lab: Lab, name: str) -> list[str]:
    """Return the VM's identity and the content of its data disk."""
    lines = ("hostname -I", "cat /etc/ssh/ssh_host_ed25519_key.pub", f"cat {VOLUME}", "cat /etc/rancher/node/password")
    return [lab.shell(name, line) for line in lines]


def membership(lab: Lab) -> tuple[Any, ...]:
    """The Nodes with their UIDs, and the members of etcd."""
    cluster = k3s(lab)
    return {name: node["uid"] for name, node in cluster["nodes"].items()}, cluster["members"]


def add_volume(lab: Lab, name: str) -> None:
    lab.shell(name, f"mkdir -p {VOLUME.rpartition('/')[0]}; echo {name} > {VOLUME}")


@pytest.mark.core
def test_new_vm_keeps_its_k3s_data_on_a_separate_disk(lab: Lab, homelab: Homelab, via: str) -> None:
    lab.reset("fresh")

    run = homelab("--via", via, VM_DISK_SIZE="100G", **ONLY_PVE3)

    assert run.exit_code == 0, run.text
    config = vm_on(lab, "pve3")[1]["config"]
    assert "size=16G" in config["scsi0"]
    assert "size=84G" in config["scsi20"]
    assert " /var/lib/rancher ext4 " in lab.shell(PVE3, "cat /proc/mounts")
    assert ready_members(lab) == {"k3s-server", PVE3}


@pytest.mark.parametrize(
    ("node", "is_running"), [("pve1", True), ("pve3", False)], ids=["running-server", "stopped-agent"]
)
def test_rebuilt_vm_is_the_same_k3s_node(lab: Lab, homelab: Homelab, via: str, node: str, is_running: bool) -> None:
    lab.reset("healthy")
    name, (vmid, vm) = f"k3s-vm-{node}", vm_on(lab, node)
    add_volume(lab, name)
    lab.shell("k3s-server", f"kubectl label node {name} rack=2")
    there, members, system = identity(lab, name), membership(lab), system_disk(vm)
    if not is_running:
        lab.shell(node, f"qm stop {vmid}")

    run = homelab("--via", via, *(["--replace", node] if is_running else []))

    assert run.exit_code == 0, run.text
    assert ") rebuilt (" in run.out and "joined" not in run.out
    assert system_disk(vm_on(lab, node)[1]) != system
    assert (identity(lab, name), membership(lab)) == (there, members)
    assert k3s(lab)["nodes"][name]["labels"]["rack"] == "2"
    assert ready_members(lab) == ALL_MEMBERS
    assert left_over(lab) == {}
    assert "nothing to do" in homelab("status").out


def test_rebuild_killed_just_after_restoring_the_host_keys_is_finished_by_another_machine(
    lab: Lab, homelab: Homelab
) -> None:
    lab.reset("stopped")
    old = system_disk(vm_on(lab, "pve3")[1])
    with killed_at_command("sh /var/lib/homelab/before-k3s.sh"):
        homelab()
    shutil.rmtree(homelab.home / "state")
    lab.shell("pve3", "sleep 1900")

    run = homelab()

    assert run.exit_code == 0, run.text
    assert (vm_on(lab, "pve3")[1]["config"].get("unused0"), ready_members(lab)) == (old, ALL_MEMBERS), run.text


def test_running_vm_with_one_disk_gets_a_data_disk_that_survives_a_rebuild(lab: Lab, homelab: Homelab) -> None:
    lab.reset("healthy", disks=1)
    add_volume(lab, PVE3)
    there, members = identity(lab, PVE3), membership(lab)

    run = homelab("data-disk", PVE3)

    assert run.exit_code == 0, run.text
    assert "now keeps its k3s data on a data disk" in run.out
    assert (identity(lab, PVE3), membership(lab)) == (there, members)
    assert " /var/lib/rancher ext4 " in lab.shell(PVE3, "cat /proc/mounts")
    system = system_disk(vm_on(lab, "pve3")[1])
    assert homelab("--replace", PVE3).exit_code == 0
    assert system_disk(vm_on(lab, "pve3")[1]) != system
    assert (identity(lab, PVE3), membership(lab), ready_members(lab)) == (there, members, ALL_MEMBERS)


@pytest.mark.parametrize("switch_off", ["qm stop", "qm suspend"])
def test_vm_that_is_down_is_brought_up_as_it_is_before_it_gets_a_data_disk(
    lab: Lab, homelab: Homelab, switch_off: str
) -> None:
    lab.reset("healthy", disks=1)
    vmid, vm = vm_on(lab, "pve3")
    lab.shell("pve3", f"{switch_off} {vmid}")

    refused = homelab("data-disk", PVE3)
    assert f" start {PVE3}" in refused.err
    assert homelab("start", PVE3).exit_code == 0

    assert homelab("data-disk", PVE3).exit_code == 0, refused.text
    assert system_disk(vm_on(lab, "pve3")[1]) == system_disk(vm)


def test_k3s_that_was_uninstalled_does_not_come_back_with_a_new_os(lab: Lab, homelab: Homelab) -> None:
    lab.reset("healthy")
    lab.shell(PVE3, "k3s-agent-uninstall.sh || k3s-uninstall.sh")

    run = homelab("--replace", "pve3")

    assert run.exit_code == 0, run.text
    assert "joined" in run.out
    assert ready_members(lab) == ALL_MEMBERS


@pytest.mark.core
def test_only_server_comes_back_with_its_cluster(lab: Lab, homelab: Homelab, via: str) -> None:
    lab.reset("bare")
    one = {"NODE_ENABLED_2": "0", "NODE_ENABLED_3": "0"}
    assert homelab("create-cluster", **one).exit_code == 0
    settings = {**one, "K3S_EXISTING_NODE_IP": address_of(lab, "pve1")}
    name, vmid = "k3s-vm-pve1", vm_on(lab, "pve1")[0]
    add_volume(lab, name)
    there, members = identity(lab, name), membership(lab)

    for stop in ("qm stop", "qm suspend"):
        lab.shell("pve1", f"{stop} {vmid}")
        if stop == "qm stop":
            plan = homelab("plan", **settings)
            assert (plan.exit_code, "; it is the k3s server" in plan.text) == (0, True), plan.text
        run = homelab("--via", via, **settings)

        assert run.exit_code == 0, run.text
        assert ") rebuilt (" in run.out or "started" in run.out
        assert (identity(lab, name), membership(lab), ready_members(lab)) == (there, members, {name})


@pytest.mark.parametrize(("node", "role"), [("pve3", "server"), ("pve1", "agent")])
def test_vm_with_a_new_role_joins_again_and_keeps_its_volumes(lab: Lab, homelab: Homelab, node: str, role: str) -> None:
    lab.reset("healthy")
    name = f"k3s-vm-{node}"
    assert (name in servers(lab)) == (role == "agent")
    add_volume(lab, name)

    run = homelab("--replace", node, **{f"K3S_ROLE_{node[-1]}": role})

    assert f"{name} joined cluster as {role}" in run.out, run.text
    assert lab.shell(name, f"cat {VOLUME}") == f"{name}\n"
    assert ((name in servers(lab)), ready_members(lab)) == (role == "server", ALL_MEMBERS)
    assert k3s(lab)["lost_writes"] == []


@pytest.mark.parametrize(
    ("plug", "state"),
    [("", "detached"), ("qm set {vmid} --scsi3 {volume}", "attached as scsi3 without its serial number")],
    ids=["unplugged", "plugged-in-by-hand"],
)
def test_missing_data_disk_is_reported_with_the_fix(lab: Lab, homelab: Homelab, plug: str, state: str) -> None:
    lab.reset("healthy")
    add_volume(lab, PVE3)
    there, members = identity(lab, PVE3), membership(lab)
    vmid, vm = vm_on(lab, "pve3")
    volume = vm["config"]["scsi20"].partition(",")[0]
    lab.shell("pve3", f"qm stop {vmid}; qm set {vmid} --delete scsi20; {plug.format(vmid=vmid, volume=volume)}")
    vms = lab.snapshot()["vms"]

    run = homelab()

    assert (run.exit_code, lab.snapshot()["vms"]) == (3, vms), run.text
    told = re.search(
        rf"its data disk is {state}: {volume} has held its k3s data since 20\S+\n.*\n((?: +qm set .*\n)+)", run.err
    )
    assert told, run.err
    lab.shell("pve3", " && ".join(line.strip() for line in told[1].splitlines()))
    assert homelab().exit_code == 0
    assert (identity(lab, PVE3), membership(lab), ready_members(lab)) == (there, members, ALL_MEMBERS)


@pytest.mark.parametrize("node", ["pve1", "pve3"], ids=["server", "agent"])
def test_vm_restored_from_a_backup_does_not_revert_the_cluster(lab: Lab, homelab: Homelab, via: str, node: str) -> None:
    lab.reset("healthy")
    name, vmid = f"k3s-vm-{node}", vm_on(lab, node)[0]
    add_volume(lab, name)
    lab.shell(node, f"vzdump {vmid} --storage local --mode stop")
    archive = re.search(r"\S+/vzdump-qemu-\S+", lab.shell(node, "pvesm list local --content backup"))
    assert archive
    if node == "pve1":  # the backup is also older than the current OS
        homelab("--replace", node)
    lab.shell("k3s-server", "kubectl label node k3s-server rack=2")
    lab.shell(node, f"qm stop {vmid}; qmrestore {archive[0]} {vmid} --force")
    vms = lab.snapshot()["vms"]

    run = homelab("--via", via)

    assert (run.exit_code, lab.snapshot()["vms"]) == (3, vms), run.text
    assert "is left unchanged: its k3s data is stale: the VM was restored from a backup or snapshot at 20" in run.err
    again = homelab("--replace", node, "--via", via)
    assert again.exit_code == 0, again.text
    assert lab.shell(name, f"cat {VOLUME}") == f"{name}\n"
    assert (k3s(lab)["lost_writes"], ready_members(lab)) == ([], ALL_MEMBERS)
    assert k3s(lab)["nodes"]["k3s-server"]["labels"]["rack"] == "2"
    assert homelab().exit_code == 0


def test_server_restored_from_a_backup_taken_during_its_rebuild_is_stale_too(
    lab: Lab, homelab: Homelab, via: str
) -> None:
    lab.reset("healthy")
    node = "pve1"
    name, vmid = f"k3s-vm-{node}", vm_on(lab, node)[0]
    add_volume(lab, name)
    backup = f"vzdump {vmid} --storage local --mode stop"
    before(lab, rf"POST /nodes/{node}/qemu/{vmid}/config|PUT .*scsi0.*", lambda: lab.shell(node, backup))
    homelab("--replace", node)
    archive = re.search(r"\S+/vzdump-qemu-\S+", lab.shell(node, "pvesm list local --content backup"))
    assert archive
    lab.shell("k3s-server", "kubectl label node k3s-server rack=2")
    lab.shell(node, f"qm stop {vmid}; qmrestore {archive[0]} {vmid} --force")
    assert "homelab-unfinished" in vm_on(lab, node)[1]["config"]["tags"]

    run = homelab("--cron", "--via", via)

    assert (run.exit_code, vm_on(lab, node)[1]["status"]) == (3, "stopped"), run.text
    assert "is left unchanged: its k3s data is stale: the VM was restored from a backup or snapshot at 20" in run.err
    again = homelab("--replace", node, "--via", via)
    assert again.exit_code == 0, again.text
    assert lab.shell(name, f"cat {VOLUME}") == f"{name}\n"
    assert (k3s(lab)["lost_writes"], ready_members(lab), left_over(lab)) == ([], ALL_MEMBERS, {})


def test_agent_restored_from_a_backup_taken_during_its_rebuild_works_once_a_user_starts_it(
    lab: Lab, homelab: Homelab
) -> None:
    lab.reset("healthy")
    vmid = vm_on(lab, "pve3")[0]
    before(lab, f"POST /nodes/pve3/qemu/{vmid}/config", lambda: lab.shell("pve3", f"vzdump {vmid} --storage local"))
    homelab("--replace", "pve3")
    archive = re.search(r"\S+/vzdump-qemu-\S+", lab.shell("pve3", "pvesm list local --content backup"))
    assert archive
    lab.shell("pve3", f"qm stop {vmid}; qmrestore {archive[0]} {vmid} --force")
    assert "its k3s data is stale" in homelab("--cron", BACKUP_DIR="off").err
    lab.shell("pve3", f"qm start {vmid}")
    lab.wait_until(lambda: PVE3 in ready_members(lab))
    system = system_disk(vm_on(lab, "pve3")[1])

    run = homelab()

    assert (run.exit_code, system_disk(vm_on(lab, "pve3")[1])) == (0, system), run.text
    assert (ready_members(lab), left_over(lab)) == (ALL_MEMBERS, {})
    assert "; 0 changed, 0 failed" in homelab().out


@pytest.mark.core
def test_data_disk_that_cannot_be_read_is_named_and_not_formatted(lab: Lab, homelab: Homelab, via: str) -> None:
    lab.reset("healthy")
    add_volume(lab, PVE3)
    vmid, vm = vm_on(lab, "pve3")
    lab.shell("pve3", f"qm stop {vmid}")
    lab.fault("data-disk-unreadable", volume=vm["config"]["scsi20"].partition(",")[0])

    run = homelab("--via", via)

    assert run.exit_code == 3, run.text
    assert "cannot use the data disk: " in run.err
    lab.clear_faults()
    assert homelab("--via", via).exit_code == 0
    assert (lab.shell(PVE3, f"cat {VOLUME}"), ready_members(lab)) == (f"{PVE3}\n", ALL_MEMBERS)


def test_damaged_data_disk_stays_unmounted_until_the_printed_steps_have_repaired_it(lab: Lab, homelab: Homelab) -> None:
    lab.reset("healthy")
    add_volume(lab, PVE3)
    vmid, vm = vm_on(lab, "pve3")
    lab.fault("data-disk-damaged", volume=vm["config"]["scsi20"].partition(",")[0])
    lab.shell("pve3", f"qm reset {vmid}")
    lab.wait_until(lambda: PVE3 not in ready_members(lab))

    for arguments in (["--cron"], ["rebuild", PVE3, "--yes"]):
        run = homelab(*arguments)

        assert (run.exit_code, "failed its file system check" in run.text) == (3, True), run.text
        assert "/var/lib/homelab/data" not in lab.shell(PVE3, "cat /proc/mounts")

    snapshot, repair, clean_up = re.findall(r"qm \w*snapshot .*|sudo e2fsck .*", run.err)[:3]
    lab.shell("pve3", snapshot)
    lab.shell(PVE3, f"{repair} || true")
    assert homelab().exit_code == 0
    lab.shell("pve3", clean_up)
    assert (lab.shell(PVE3, f"cat {VOLUME}"), ready_members(lab)) == (f"{PVE3}\n", ALL_MEMBERS)


def test_data_disk_is_created_over_ssh_on_the_given_storage_and_appears_after_a_restart(
    lab: Lab, homelab: Homelab
) -> None:
    lab.reset("healthy", disks=1)
    add_volume(lab, PVE3)
    lab.shell("pve3", "mkdir -p /srv/roomy && pvesm add dir roomy --path /srv/roomy --content images")
    lab.fault("no-disk-hotplug")
    there, members = identity(lab, PVE3), membership(lab)

    wrong = homelab("data-disk", PVE3, "--storage", "nfs", "--via", "ssh")
    run = homelab("data-disk", "pve3", "--storage", "roomy", "--via", "ssh")

    assert (wrong.exit_code, "storage nfs does not accept VM disks on this host" in wrong.err) == (3, True), wrong.text
    assert run.exit_code == 0, run.text
    assert vm_on(lab, "pve3")[1]["config"]["scsi20"].startswith("roomy:")
    assert (identity(lab, PVE3), membership(lab), ready_members(lab)) == (there, members, ALL_MEMBERS)
    again = homelab("data-disk", "pve3")
    assert (again.exit_code, "it has a data disk" in again.out) == (0, True), again.text


def test_vm_that_does_not_start_with_its_data_disk_is_not_waited_for(lab: Lab, homelab: Homelab) -> None:
    lab.reset("healthy", disks=1)
    lab.fault("no-disk-hotplug")
    lab.fault("bad-config", option="name", vmid=102)

    run = homelab("data-disk", "pve3")

    assert (run.exit_code, vm_on(lab, "pve3")[1]["status"]) == (3, "stopped"), run.text
    assert ("start failed" in run.err, "is running but" in run.text) == (True, False), run.text


def test_data_disk_without_room_for_the_data_is_refused_before_it_begins(lab: Lab, homelab: Homelab) -> None:
    lab.reset("healthy", disks=1)
    lab.fault("storage-full", node="pve3", storage="vmdata")

    run = homelab("data-disk", PVE3)

    assert (run.exit_code, "scsi20" in vm_on(lab, "pve3")[1]["config"]) == (3, False), run.text
    assert "2 GiB are needed on vmdata, but only 50 MiB are free" in run.err


def test_vm_with_unknown_data_size_gets_no_data_disk(lab: Lab, homelab: Homelab) -> None:
    lab.reset("healthy", disks=1)
    lab.fault("on", do="error", command="du -sxB1", node=PVE3, text="du: cannot allocate memory")

    run = homelab("data-disk", PVE3)

    assert (run.exit_code, "scsi20" in vm_on(lab, "pve3")[1]["config"]) == (3, False), run.text
    assert "cannot measure the size of the k3s data: du: cannot allocate memory" in run.err


@with_sparse_polling
def test_long_copy_shows_its_progress_ends_when_the_vm_goes_off_and_resumes(lab: Lab, homelab: Homelab) -> None:
    lab.reset("healthy", disks=1)
    lab.fault("pod-data", machine=PVE3, gib=10)
    lab.fault("slow-disk", machine=PVE3, mb_per_s=20)
    before(lab, ".*systemd-run --unit=homelab-data-disk .*", lambda: lab.later(60, lambda: lab.power_off(102)))

    run = homelab("data-disk", PVE3)

    assert (run.exit_code, "stopped responding during the copy" in run.err) == (3, True), run.text
    assert re.search(r"copying 1\d(\.\d)? GiB, which takes at least \d+[mh] \(k3s keeps running", run.steps), run.err
    lab.shell("pve3", "qm start 102")

    again = homelab("data-disk", PVE3)

    assert again.exit_code == 0, again.text
    assert re.search(r"[\d.]+ [KMG]iB of 1\d(\.\d)? GiB copied", run.steps + again.steps), again.steps
    assert " /var/lib/rancher ext4 " in lab.shell(PVE3, "cat /proc/mounts")


# --- moved halfway ----------------------------------------------------------------------------------------------------


def forget_use(lab: Lab, node: str) -> None:
    """Edit the VM's notes as if `data-disk` had been killed just before it finished."""
    vmid, vm = vm_on(lab, node)
    text = re.sub("(?m)^homelab: data disk .*$", "homelab: data disk not used yet", vm["config"]["description"])
    lab.shell(node, f"qm set {vmid} --description {shlex.quote(text)}")


def is_use_known(lab: Lab, node: str) -> bool:
    return ", in use since " in vm_on(lab, node)[1]["config"]["description"]


def test_move_that_was_not_recorded_is_finished_without_another_copy(lab: Lab, homelab: Homelab) -> None:
    lab.reset("healthy", disks=1)
    homelab("data-disk", PVE3)
    began = len(lab.requests)

    for command in (("data-disk", PVE3), ()):
        forget_use(lab, "pve3")
        run = homelab(*command)

        assert run.exit_code == 0, run.text
        assert [one for one in lab.requests[began:] if "rsync" in one.what or "systemd-run" in one.what] == []
        assert is_use_known(lab, "pve3")

    forget_use(lab, "pve3")
    lab.shell(PVE3, "chmod 666 /home/ubuntu/.ssh/authorized_keys")  # sshd then ignores it
    locked_out = homelab()

    assert f"{PVE3} already in cluster, skipping" in locked_out.out
    assert f"VM {PVE3} (vmid=102) rejected the SSH login from this machine" in locked_out.text
    assert "is not joined" not in locked_out.text
    assert "is not Ready:" not in locked_out.text


def test_vm_with_uncertain_data_location_is_rebuilt_only_after_it_has_run(lab: Lab, homelab: Homelab, via: str) -> None:
    lab.reset("healthy", disks=1)
    homelab("data-disk", PVE3)
    there, system = membership(lab), system_disk(vm_on(lab, "pve3")[1])
    forget_use(lab, "pve3")

    named = homelab("--force-replace", PVE3, "--via", via)
    assert "has not finished moving to a data disk" in named.text
    forget_use(lab, "pve3")
    lab.shell("pve3", f"qm stop {vm_on(lab, 'pve3')[0]}")
    homelab("--via", via)

    assert (membership(lab), vm_on(lab, "pve3")[1]["config"]["unused0"]) == (there, system)
    assert ready_members(lab) == ALL_MEMBERS


# --- data elsewhere ---------------------------------------------------------------------------------------------------


def test_k3s_with_its_data_elsewhere_gets_no_data_disk(lab: Lab, homelab: Homelab) -> None:
    lab.reset("healthy", disks=1)
    lab.shell(PVE3, "echo 'data-dir: /srv/k3s' >> /etc/rancher/k3s/config.yaml; systemctl restart k3s-agent")

    run = homelab("data-disk", PVE3)

    assert (run.exit_code, "keeps its k3s data in /srv/k3s" in run.err) == (3, True), run.text
    assert "scsi20" not in vm_on(lab, "pve3")[1]["config"]

    refused = homelab("plan", "rebuild", PVE3)
    as_new_node = homelab("plan", "rebuild", PVE3, "--allow-data-loss", PVE3)

    assert (refused.exit_code, "keeps its k3s data in /srv/k3s" in refused.text) == (3, True), refused.text
    assert "Kept:" not in refused.text + as_new_node.text
    assert as_new_node.exit_code == 0, as_new_node.text


def test_rebuild_says_how_to_allow_sudo_if_that_keeps_it_from_moving_the_data(lab: Lab, homelab: Homelab) -> None:
    lab.reset("healthy", disks=1)
    lab.fault("sudo-password", machine=PVE3)

    run = homelab("rebuild", PVE3, "--yes")

    assert run.exit_code == 3, run.text
    assert "echo 'ubuntu ALL=(ALL) NOPASSWD:ALL' | sudo tee /etc/sudoers.d/90-homelab" in run.err


def test_directory_on_a_disk_that_a_user_has_added_is_left_there(lab: Lab, homelab: Homelab) -> None:
    lab.reset("healthy", disks=1)
    lab.shell("pve3", f"qm set {vm_on(lab, 'pve3')[0]} --scsi1 vmdata:8")
    disk = "/dev/disk/by-id/scsi-0QEMU_QEMU_HARDDISK_drive-scsi1"
    lab.shell(PVE3, f"mkfs.ext4 -q {disk}; echo '{disk} /var/lib/longhorn ext4 nofail 0 2' >> /etc/fstab")
    lab.shell(PVE3, "mkdir -p /var/lib/longhorn; systemctl daemon-reload; mount /var/lib/longhorn")

    run = homelab("data-disk", PVE3)

    assert (run.exit_code, "/var/lib/longhorn is mounted from" in run.err) == (3, True), run.text
    assert "scsi20" not in vm_on(lab, "pve3")[1]["config"]
