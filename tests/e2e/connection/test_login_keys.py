"""VMs that do not know the key with which this machine logs in."""

import os
import re
import shlex
import subprocess
import time
from pathlib import Path
from urllib.parse import unquote

import pytest

from support.scenarios.world import (
    ALL_MEMBERS,
    NAME,
    ONLY_PVE3,
    address_of,
    nodes_with_running_vm,
    ready_members,
    take_out,
    trusting,
    work_on,
)


@pytest.fixture
def other(homelab):
    """The public half of another key."""
    path = homelab.home / "other"
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", str(path)], check=True, timeout=60)
    return path.with_name("other.pub")


@pytest.fixture
def foreign(other):
    """A file with the public key of another machine."""
    other.with_suffix("").unlink()
    return other


def test_vm_that_would_reject_this_machine_is_not_created_until_the_suggested_command_is_run(
    lab, homelab, via, foreign
):
    settings = {**ONLY_PVE3, "SSH_PUBKEY_PATH": str(foreign)}

    run = homelab("--via", via, **settings)

    assert run.exit_code == 1, run.text
    assert "pve3: this machine would be unable to log in to the VM" in run.err
    assert work_on(lab) == []
    looked = homelab("doctor", "--via", via, **settings)
    assert looked.exit_code == 1
    commands = re.findall(r"^ {6,}(\S.*>> .*)", looked.out, re.MULTILINE)
    assert commands == [f"echo >> {foreign}", f"ssh-keygen -y -f {shlex.quote(lab.env['SSH_KEY_PATH'])} >> {foreign}"]
    subprocess.run(["bash", "-c", " && ".join(commands)], check=True, timeout=60)
    plan = homelab("plan", "--via", via, **settings)
    assert (plan.exit_code, "Plan: 1 to create" in plan.out) == (0, True), plan.text


def test_suggested_command_adds_the_key_to_a_file_without_a_final_newline(lab, homelab, foreign):
    """Editors can leave it so. The added key must not become a comment of the previous one."""
    foreign.write_text(foreign.read_text().strip())
    settings = {**ONLY_PVE3, "SSH_PUBKEY_PATH": str(foreign)}

    (commands,) = re.findall(r"To add the key, run:\n((?: {4}.*\n)+)", homelab(**settings).err)
    subprocess.run(["bash", "-ec", commands], check=True, timeout=60)

    run = homelab(**settings)
    assert run.exit_code == 0, run.text
    assert "k3s-vm-pve3" in ready_members(lab)


def test_vm_that_joins_nothing_may_have_any_key(lab, homelab, other):
    run = homelab(**ONLY_PVE3, SSH_PUBKEY_PATH=str(other), K3S_EXISTING_NODE_IP=None)

    assert run.exit_code == 0, run.text
    assert nodes_with_running_vm(lab) == ["pve3"]
    assert (
        "cannot install packages in VM k3s-vm-pve3 (vmid=100): it rejected the SSH login from this machine: " in run.err
    )
    assert "qm guest exec" not in run.err, "which needs that agent"
    assert "Set SSH_KEY_PATH to a key that the VM accepts." in run.err
    assert "Or log in from another machine, and add the public key" in run.err


def test_healthy_vm_is_left_alone_whatever_key_a_new_one_would_get(lab, homelab, other):
    lab.reset("healthy")

    run = homelab(SSH_PUBKEY_PATH=str(other))

    assert run.exit_code == 0, run.text
    assert work_on(lab) == []


def test_edited_key_file_reaches_the_vm_and_a_removal_takes_a_question(lab, homelab, foreign):
    lab.reset("healthy")
    own = Path(lab.env["SSH_PUBKEY_PATH"]).read_text().strip()
    flatmate = foreign.read_text().split()[1]
    settings = {**ONLY_PVE3, "SSH_PUBKEY_PATH": str(foreign)}

    def count_in_vm_and_proxmox(key):
        in_vm = lab.shell(NAME, "cat /home/ubuntu/.ssh/authorized_keys")
        return in_vm.count(key), unquote(lab.snapshot()["vms"][102]["config"]["sshkeys"]).count(key)

    foreign.write_text(f"{own}\nssh-ed25519 {flatmate} flatmate\n")
    assert f"+ ...{flatmate[-8:]} flatmate" in homelab("plan", **settings).out
    added = homelab("--yes", **settings)
    assert (added.exit_code, count_in_vm_and_proxmox(flatmate)) == (0, (1, 1)), added.text

    foreign.write_text(own)
    assert "run on a terminal" in homelab("--yes", **settings).text
    assert count_in_vm_and_proxmox(flatmate) == (1, 1)
    removed = homelab.at_terminal("y\n", **settings)
    assert (removed.exit_code, count_in_vm_and_proxmox(flatmate)) == (0, (0, 0)), removed.text
    assert count_in_vm_and_proxmox(own) == (1, 1)
    assert "SSH key" not in homelab("plan", **settings).text


# --- a new machine -----------------------------------------------------------------------------------------------


@pytest.fixture
def new_machine(lab, homelab, other):
    """Settings of a machine with another key, which the nodes accept and the VMs do not."""
    lab.reset("healthy")
    trusting(homelab.home)
    key = other.read_text().strip()
    for node in ("pve1", "pve2", "pve3"):
        lab.shell(node, f"mkdir -p -m 700 /root/.ssh; echo {key} > /root/.ssh/authorized_keys")
    return {"SSH_KEY_PATH": str(other.with_suffix("")), "SSH_KNOWN_HOSTS": None, "KUBECONFIG": None}


def paste(lab, homelab, command):
    """Run a command in a shell whose ssh has no keys, while simulated time advances."""
    ssh = homelab.home / "bin" / "ssh"
    ssh.parent.mkdir(exist_ok=True)
    options = "-F none -o BatchMode=yes -o StrictHostKeyChecking=no -o UserKnownHostsFile=/dev/null"
    ssh.write_text(f'#!/bin/sh\nexec /usr/bin/ssh {options} "$@"\n')
    ssh.chmod(0o755)
    process = subprocess.Popen(["bash", "-c", command], env={"PATH": f"{ssh.parent}:/usr/bin:/bin"})
    lab.wait_until(lambda: process.poll() is not None or time.sleep(0.05), timeout_s=600)
    assert process.returncode == 0


def test_new_machine_gets_a_command_that_authorizes_it_on_a_k3s_server(lab, homelab, new_machine):
    address = address_of(lab, "pve1")
    new_machine["K3S_EXISTING_NODE_IP"] = f"{address},{lab.env['K3S_EXISTING_NODE_IP']}"
    keys = "/home/ubuntu/.ssh/authorized_keys"
    before = lab.shell("k3s-vm-pve1", f"stat -c '%U %a' {keys}; cat {keys}")

    run, looked = homelab(**new_machine), homelab("doctor", **new_machine)

    assert run.exit_code == 0, run.text
    (told,) = re.findall(
        rf"skipping {address} .*; using k3s-vm-pve1 through its guest agent instead\s+To authorize .*\s+(.*)", run.err
    )
    assert f"cannot query the k3s server at {address}, but another server responds: SSH to" in looked.out
    assert f"{told}\n" in looked.out
    paste(lab, homelab, told)
    assert (
        lab.shell("k3s-vm-pve1", f"stat -c '%U %a' {keys}; cat {keys}")
        == before + (homelab.home / "other.pub").read_text()
    )
    assert f"skipping {address}" not in homelab(**new_machine).err


def test_new_machine_gets_a_command_that_authorizes_it_on_a_joining_vm(lab, homelab, new_machine):
    take_out(lab, NAME)
    new_machine["K3S_EXISTING_NODE_IP"] = address_of(lab, "pve1")

    run = homelab(**new_machine)

    assert run.exit_code == 3, run.text
    assert f"VM {NAME} (vmid=102) rejected the SSH login from this machine: authentication failed" in run.err
    paste(lab, homelab, re.findall("^ +(ssh .* qm guest exec 102 .*)", run.err, re.MULTILINE)[0])
    again = homelab(**new_machine)
    assert again.exit_code == 0, again.text
    assert ready_members(lab) == ALL_MEMBERS


def test_different_user_on_a_k3s_server_vm_is_mentioned_before_the_command(lab, homelab):
    lab.reset("healthy")
    trusting(homelab.home)

    run = homelab(
        K3S_EXISTING_NODE_IP=address_of(lab, "pve1"), CLOUD_USER="alice", SSH_KNOWN_HOSTS=None, KUBECONFIG=None
    )

    assert run.exit_code == 0, run.text
    assert re.search(r"(?s)no user alice, set CLOUD_USER to an existing user \(ubuntu\)\..*run:\s+ssh ", run.err)


def test_new_machine_without_a_key_is_advised_to_create_one_first(lab, homelab):
    lab.reset("healthy")
    trusting(homelab.home)

    run = homelab(
        K3S_EXISTING_NODE_IP=address_of(lab, "pve1"), SSH_KEY_PATH=None, SSH_KNOWN_HOSTS=None, KUBECONFIG=None
    )

    assert run.exit_code == 0, run.text
    assert re.search(r"no SSH key yet, create one:\s+ssh-keygen -t ed25519\s+To authorize .*\s+ssh ", run.err)
    assert run.err.endswith("/.ssh/authorized_keys < ~/.ssh/id_ed25519.pub\n")


@pytest.fixture
def empty_agent():
    """The socket of an SSH agent without keys."""
    said = subprocess.run(["ssh-agent", "-s"], capture_output=True, text=True, check=True, timeout=10).stdout
    variables = dict(re.findall(r"(\w+)=([^;]+);", said))
    yield variables["SSH_AUTH_SOCK"]
    subprocess.run(["ssh-agent", "-k"], env=variables, capture_output=True, check=True, timeout=10)


def test_without_any_ssh_key_the_first_advice_is_to_create_one(lab, homelab):
    run = homelab("plan", "--via", "ssh", SSH_KEY_PATH=None)

    assert "there is no SSH key to log in with: no private key file, and no SSH agent" in run.err
    assert f"ssh-keygen -t ed25519\n    ssh-copy-id -p {lab.env['SSH_PORT']} root@" in run.err


def test_empty_ssh_agent_is_reported_as_possibly_locked(homelab, empty_agent):
    trusting(homelab.home, f"IdentityAgent {empty_agent}")

    run = homelab("plan", "--via", "ssh", SSH_KEY_PATH=None)

    assert "no private key file, and the SSH agent has no usable key" in run.err
    assert "Start or unlock the SSH agent, or set SSH_KEY_PATH." in run.err
    assert "create one and authorize it:\n    ssh-keygen " in run.err


def test_key_that_may_not_be_read_is_named(homelab, monkeypatch):
    """This happens after `sudo ssh-keygen`. Advice to create a key would overwrite it."""
    trusting(homelab.home, "")
    key = homelab.home / ".ssh/id_ed25519"
    key.write_text("key")
    may = os.access
    monkeypatch.setattr("os.access", lambda path, mode: path != key and may(path, mode))  # root may read everything

    run = homelab("plan", "--via", "ssh", SSH_KEY_PATH=None)

    assert f"there is no SSH key to log in with: {key} cannot be read" in run.err
    assert f'sudo chown "$USER" {key}\n  To use another key, set SSH_KEY_PATH' in run.err


def test_two_keys_on_one_line_block_a_rebuild_but_not_the_start_of_a_crashed_vm(lab, quick_start, foreign):
    lab.reset("self-founded", servers=1)
    home = quick_start(None)
    own = Path(lab.env["SSH_PUBKEY_PATH"]).read_text().strip()
    home.env.with_name("keys.pub").write_text(own + foreign.read_text())
    home.set(SSH_PUBKEY_PATH="keys.pub")
    old_os = lab.system_disk(102)

    refusal = home.laptop("rebuild", NAME, "--yes")
    assert ("two keys in the file are on one line" in refusal.text, lab.system_disk(102)) == (True, old_os)

    home.crash("pve3")
    home.tick(8)
    assert NAME in ready_members(lab)
