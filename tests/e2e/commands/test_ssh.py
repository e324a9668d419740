"""`homelab ssh NAME [COMMAND]` with the real ssh client."""

import shutil

import pytest

from support.scenarios.harness import Homelab
from support.scenarios.world import change, vm_on

pytestmark = pytest.mark.skipif(not shutil.which("ssh"), reason="ssh is the user's own")


@pytest.fixture
def homelab(lab, shared_clock, tmp_path, capfd):
    """A runner that also captures the output of ssh."""
    lab.reset("healthy")
    return Homelab(lab, shared_clock, tmp_path, capfd)


@pytest.mark.parametrize("name", ["pve2", "k3s-vm-pve2", "101"])
def test_command_runs_in_the_vm_and_nothing_is_changed_there_or_here(lab, homelab, name):
    run = homelab("ssh", name, "hostname")

    assert (run.exit_code, run.out, run.err) == (0, "k3s-vm-pve2\n", "")
    assert lab.writes == []
    assert not (homelab.home / ".ssh").exists()


@pytest.mark.core
def test_options_after_the_name_belong_to_the_command_whose_exit_code_is_passed_on(homelab):
    run = homelab("ssh", "--via", "ssh", "pve1", "ls", "-A", "plan", "renew")

    assert run.exit_code == 2
    assert "cannot access 'plan'" in run.err


def test_without_a_command_a_shell_is_opened(homelab):
    assert "the machines of the lab have no prompt" in homelab("ssh", "pve1").err


def test_vm_is_reached_while_k3s_and_another_node_are_down(lab, homelab):
    lab.fault("node-down", node="pve3")
    lab.shell("k3s-server", "systemctl stop k3s")

    assert homelab("ssh", "101", "hostname").out == "k3s-vm-pve2\n"
    down = homelab("ssh", "pve3", "hostname")
    assert (down.exit_code, down.out) == (1, "")
    assert "error: cannot find VM k3s-vm-pve3" in down.err


def test_vm_of_a_node_that_runs_leave_out_is_reached(homelab):
    assert homelab("ssh", "pve2", "hostname", NODE_ENABLED_2="0").out == "k3s-vm-pve2\n"


def test_stopped_or_missing_vm_is_reported(lab, homelab):
    lab.power_off(vm_on(lab, "pve2")[0])
    change(lab, vm_on(lab, "pve3")[0], name="mine")

    stopped, absent = homelab("ssh", "pve2"), homelab("ssh", "pve3")

    assert (stopped.exit_code, absent.exit_code) == (1, 1)
    assert "VM k3s-vm-pve2 (vmid=101) is not running: it is stopped" in stopped.err
    assert stopped.err.endswith(" plan pve2\n")
    assert "pve3 has no VM: no VM named k3s-vm-pve3 in Proxmox" in absent.err


def test_login_is_refused_without_the_host_key_of_the_vm(lab, homelab):
    assert homelab().exit_code == 0
    lab.shell("k3s-vm-pve2", "rm /etc/ssh/ssh_host_ed25519_key.pub")

    run = homelab("ssh", "pve2", "hostname")

    assert (run.exit_code, run.out) == (1, "")
    assert "cannot read the SSH host key of VM k3s-vm-pve2" in run.err


def test_missing_ssh_client_is_reported(lab, homelab):
    run = homelab.with_file(lab.write_env(homelab.home / "lab.env"), {"PATH": str(homelab.home)}, "ssh", "pve1")

    assert run.exit_code == 1
    assert "ssh cannot be started (No such file or directory)" in run.err


def test_ctrl_c_behaves_as_in_ssh(lab, homelab):
    ssh = homelab.home / "ssh"
    ssh.write_text('#!/bin/sh\n[ "$1" = -G ] && exec /usr/bin/ssh "$@"\nkill -INT $PPID $$\n')
    ssh.chmod(0o700)

    run = homelab.with_file(
        lab.write_env(homelab.home / "lab.env"), {"PATH": str(homelab.home)}, "ssh", "pve1", "sleep", "9"
    )

    assert (run.exit_code, run.text) == (130, "")


def test_key_is_found_in_a_directory_whose_name_ssh_would_expand(lab, homelab):
    directory = homelab.home / "100%d of it"
    directory.mkdir()
    key = shutil.copy2(lab.env["SSH_KEY_PATH"], directory / "id")

    assert homelab("ssh", "pve3", "hostname", SSH_KEY_PATH=str(key)).out == "k3s-vm-pve3\n"
