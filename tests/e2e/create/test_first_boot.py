"""The first boot of a VM: on a default Proxmox installation, without packages, and when it is interrupted."""

import re
import shutil
from contextlib import nullcontext

import pytest

from support.scenarios.harness import over_api_and_ssh
from support.scenarios.interruptions import killed_at_command, tags
from support.scenarios.long_waits import with_sparse_polling
from support.scenarios.world import NAME, NO_JOIN, ONLY_PVE3, change, ready_members, uuids

START = {"method": "POST", "path": "/nodes/pve3/qemu/*/status/start", "command": "qm start"}


def agent_of(lab):
    """Does the guest agent run in the VM?"""
    return lab.shell(NAME, "systemctl is-active qemu-guest-agent || true").strip()


@over_api_and_ssh
def test_default_proxmox_installation_gets_a_ready_node(lab, homelab, via):
    for node in ("pve1", "pve2", "pve3"):
        lab.shell(node, "pvesm set local --content iso,vztmpl,backup,images")
    storages = lab.shell("pve1", "cat /etc/pve/storage.cfg")

    run = homelab("--via", via, **ONLY_PVE3)

    assert run.exit_code == 0, run.text
    assert ready_members(lab) == {"k3s-server", NAME}
    assert "warning" not in run.err
    assert lab.shell("pve1", "cat /etc/pve/storage.cfg") == storages
    assert lab.shell("pve3", "ls /var/lib/vz/snippets 2>/dev/null || true") == ""
    assert agent_of(lab) == "active"
    written = len(lab.writes)
    assert homelab("--via", via, **ONLY_PVE3).exit_code == 0
    assert len(lab.writes) == written


@with_sparse_polling
def test_vm_that_gets_no_packages_joins_and_has_its_agent_from_a_later_run(lab, homelab, via):
    lab.fault("apt-lock")

    run = homelab("--via", via, **ONLY_PVE3)

    assert run.exit_code == 0, run.text
    assert ready_members(lab) == {"k3s-server", NAME}
    assert (
        run.out.count(
            f"VM {NAME} (vmid=100) is missing nfs-common, open-iscsi, qemu-guest-agent: apt is locked by "
            "another process"
        )
        == 1
    )
    lab.clear_faults()
    again = homelab("--via", via, **ONLY_PVE3)
    assert again.exit_code == 0, again.text
    assert "agent" not in again.out
    assert agent_of(lab) == "active"


def test_vm_without_internet_joins_and_its_missing_agent_is_one_line(lab, homelab, via):
    lab.fault("no-internet")

    run = homelab("--via", via, K3S_AIRGAP_IMAGES="1", **ONLY_PVE3)

    assert run.exit_code == 0, run.text
    assert ready_members(lab) == {"k3s-server", NAME}
    assert (
        f"VM {NAME} (vmid=100) is missing nfs-common, open-iscsi, qemu-guest-agent: Failed to fetch http://" in run.out
    )
    assert run.err.count("warning: ") == 1


def test_packages_that_ubuntu_installs_automatically_are_waited_for(lab, homelab):
    lab.fault("apt-lists-lock", seconds=120)
    lab.fault("apt-lock", seconds=300)

    run = homelab(**ONLY_PVE3)

    assert run.exit_code == 0, run.text
    assert "is missing" not in run.out
    assert agent_of(lab) == "active"


@pytest.mark.filterwarnings("ignore::pytest.PytestUnhandledThreadExceptionWarning")
@pytest.mark.parametrize(
    ("command", "is_remembered"),
    [("ping -c 1", True), ("ping -c 1", False), ("cloud-init status", False), ("apt-get", True)],
)
def test_run_killed_at_the_first_login_is_resumed(lab, homelab, shared_clock, command, is_remembered):
    with killed_at_command(command):
        homelab(**ONLY_PVE3)
    if not is_remembered:
        shutil.rmtree(homelab.home / "state")
        shared_clock.advance(1900)
    before = uuids(lab)

    run = homelab(**ONLY_PVE3)

    assert run.exit_code == 0, run.text
    assert uuids(lab) == before
    assert ready_members(lab) == {"k3s-server", NAME}
    assert tags(lab) == {100: "homelab;homelab-agent"}
    assert agent_of(lab) == "active"


@pytest.mark.parametrize(("via", "joins"), [("api", True), ("ssh", False)], ids=["join-api", "no-join-ssh"])
def test_vm_that_lost_power_during_its_first_boot_is_finished(lab, homelab, via, shared_clock, joins):
    settings = ONLY_PVE3 if joins else {**ONLY_PVE3, **NO_JOIN}
    lab.fault("on", do="power-loss", node="pve3", seconds=20, **START)
    homelab("--via", via, **settings)
    lab.clear_faults()
    shared_clock.advance(90)
    before = uuids(lab)

    run = homelab("--via", via, **settings)

    assert run.exit_code == 0, run.text
    assert uuids(lab) == before
    assert tags(lab) == {100: "homelab;homelab-agent" if joins else "homelab"}
    written = len(lab.writes)
    assert homelab("--via", via, **settings).exit_code == 0
    assert len(lab.writes) == written


def nothing(_lab, _homelab):
    pass


def restart_by_hand(lab, _homelab):
    lab.shell("pve3", "qm stop 100 && qm start 100")


def go_to_another_machine(_lab, homelab):
    shutil.rmtree(homelab.home / "state")


@pytest.mark.parametrize("meanwhile", [nothing, restart_by_hand, go_to_another_machine])
@pytest.mark.parametrize("joins", [True, False], ids=["join", "no-join"])
def test_vm_that_responds_too_late_for_its_first_run_is_accepted_by_a_later_run(lab, homelab, via, joins, meanwhile):
    settings = ONLY_PVE3 if joins else {**ONLY_PVE3, **NO_JOIN}
    lab.reset("fresh" if joins else "bare")
    lab.fault("guest-ssh", machine=NAME)
    late = homelab("--via", via, VM_START_TIMEOUT="20", **settings)
    assert late.exit_code == (3 if joins else 0), late.text
    assert "The VM may still be booting. Run the same command again in a few minutes." in late.err
    lab.clear_faults()
    before = uuids(lab)
    meanwhile(lab, homelab)

    run = homelab("--via", via, **settings)

    assert run.exit_code == 0, run.text
    assert agent_of(lab) == "active"
    if not joins:
        founded = homelab("create-cluster", "--via", via, **settings)
        assert founded.exit_code == 0, founded.text
    assert NAME in ready_members(lab)
    assert uuids(lab) == before


@pytest.mark.filterwarnings("ignore::pytest.PytestUnhandledThreadExceptionWarning")
@pytest.mark.parametrize("is_killed", [False, True], ids=["ended", "killed"])
@pytest.mark.parametrize("has_new_key", [False, True], ids=["same-key", "other-key"])
@with_sparse_polling
def test_vm_that_one_machine_has_logged_in_to_is_not_new_to_another(lab, homelab, shared_clock, is_killed, has_new_key):
    """There is no guest agent that could provide the host key."""
    lab.fault("apt-lock")
    with killed_at_command("apt-get") if is_killed else nullcontext():
        homelab(**ONLY_PVE3, **NO_JOIN)
    go_to_another_machine(lab, homelab)
    shared_clock.advance(1900)
    if has_new_key:
        lab.shell(NAME, "rm /etc/ssh/ssh_host_ed25519_key")
        restart_by_hand(lab, homelab)

    run = homelab(VM_START_TIMEOUT="30", **ONLY_PVE3)

    assert run.exit_code == (3 if has_new_key else 0), run.text
    assert ("is pinned" in run.err) == has_new_key
    assert (NAME in ready_members(lab)) != has_new_key


def test_suggested_command_gives_access_to_a_vm_that_an_earlier_version_never_logged_in_to(lab, homelab):
    lab.fault("guest-ssh", machine=NAME)
    homelab(VM_START_TIMEOUT="20", **ONLY_PVE3, **NO_JOIN)
    lab.clear_faults()
    lab.wait_until(lambda: "done" in lab.shell(NAME, "cloud-init status || true"))  # then it releases a disk
    change(lab, 100, description="Made by homelab.", scsi20="")

    locked_out = homelab(VM_START_TIMEOUT="20", **ONLY_PVE3)

    assert locked_out.exit_code == 3, locked_out.text
    (told,) = re.findall(r"trusts its host key:\n +ssh .* root@\S+ (qm .*)", locked_out.err)
    lab.shell("pve3", told)
    run = homelab(**ONLY_PVE3)
    assert run.exit_code == 0, run.text
    assert NAME in ready_members(lab)
