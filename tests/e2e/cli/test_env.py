"""Reading `.env` files: that of the legacy script, invalid ones and minimal ones."""

from __future__ import annotations

import re
import shutil
from pathlib import Path

import pytest

from pvelab.lab import Lab
from support.scenarios.harness import Homelab
from support.scenarios.world import address_of, nodes_with_running_vm, ready_members, work_on

DEMO = Path(__file__).parents[3] / "src" / "pvelab" / "demo"
OLD_ENV = DEMO / "old.env"
BAD_ENVS = sorted((DEMO / "bad_env").glob("*.env"))


def accept_token_of(env_file: Path, lab: Lab) -> None:
    """Make Proxmox accept the token in the file."""
    match = re.search(r"^API_TOKEN=(\S+)$", env_file.read_text(), re.MULTILINE)
    assert match
    lab.accept_token(match[1])


def give_home_the_key(lab: Lab, homelab: Homelab) -> None:
    """Install the SSH key pair at the old default path, ~/.ssh/id_rsa."""
    folder = homelab.home / ".ssh"
    folder.mkdir(mode=0o700)
    shutil.copy(lab.env["SSH_KEY_PATH"], folder / "id_rsa")
    shutil.copy(lab.env["SSH_PUBKEY_PATH"], folder / "id_rsa.pub")


def test_file_of_the_old_script_runs_unchanged(lab: Lab, homelab: Homelab, via: str) -> None:
    lab.reset("old-env")
    accept_token_of(OLD_ENV, lab)
    give_home_the_key(lab, homelab)

    run = homelab.with_file(OLD_ENV, lab.connection_env, "--via", via)

    assert run.exit_code == 0, run.text
    assert nodes_with_running_vm(lab) == ["fun-bedbug", "pve"]
    assert ready_members(lab) == {"k3s-server", "k3s-vm-pve", "k3s-vm-fun-bedbug"}
    configs = {vm["node"]: vm["config"] for vm in lab.snapshot()["vms"].values()}
    assert "bridge=vmbr1" in configs["pve"]["net1"]
    assert "size=16G" in configs["fun-bedbug"]["scsi0"]
    assert "size=184G" in configs["fun-bedbug"]["scsi20"]
    assert "correct-horse" not in run.text


def broken_files() -> list[tuple[str, Path, list[str]]]:
    """List each invalid file with its problems.

    A file is listed again for SSH if it has fewer problems there, because SSH needs no API_TOKEN.
    """
    found = []
    for env_file in BAD_ENVS:
        problems = env_file.with_suffix(".problems").read_text().splitlines()
        without_token = [problem for problem in problems if not problem.startswith("API_TOKEN")]
        found.append(("api", env_file, problems))
        if without_token and without_token != problems:
            found.append(("ssh", env_file, without_token))
    return found


@pytest.mark.parametrize(
    ("via", "env_file", "problems"), [pytest.param(*case, id=f"{case[0]}-{case[1].stem}") for case in broken_files()]
)
def test_broken_file_gives_its_list_of_problems_and_contacts_nothing(
    lab: Lab, homelab: Homelab, via: str, env_file: Path, problems: list[str]
) -> None:
    text = lab.readdressed(env_file.read_text())
    copy = homelab.home / env_file.name
    copy.write_text(text)
    keys = {line.partition("=")[0] for line in text.splitlines()}
    others = {name: value for name, value in lab.connection_env.items() if name not in keys}

    run = homelab.with_file(copy, others, "--via", via)

    assert run.exit_code == 2, run.text
    assert [problem for problem in problems if lab.readdressed(problem) not in run.err] == []
    assert f"{len(problems)} problem{'s' * (len(problems) > 1)}; nothing was contacted" in run.err
    assert "canary" not in run.text
    assert lab.requests == []


# --- as docker, Windows and hurried people write it --------------------------------------------------------------


@pytest.mark.parametrize(
    ("written", "why"),
    [
        ('"{}"', "the quotes around it are part of the value"),
        ("PVEAPIToken={}", "it has the prefix PVEAPIToken"),
    ],
)
def test_quoted_or_prefixed_token_in_the_environment_is_refused_before_any_request(lab, homelab, written, why):
    env_file = lab.write_env(homelab.home / "lab.env")

    run = homelab.with_file(env_file, {"API_TOKEN": written.format(lab.env["API_TOKEN"])}, "--dry-run")

    assert run.exit_code == 2, run.text
    assert f"API_TOKEN cannot be used: {why}" in run.err
    assert lab.env["API_TOKEN"] not in run.text
    assert lab.requests == []


@pytest.mark.parametrize("encoding", ["utf-16", "cp1252"])
def test_file_saved_by_a_windows_editor_is_read(lab, homelab, encoding):
    lab.reset("healthy")
    env_file = lab.write_env(homelab.home / "lab.env")
    text = f"# Proxmox in der Küche\n{env_file.read_text()}"
    env_file.write_bytes(text.replace("\n", "\r\n").encode(encoding))

    run = homelab.with_file(env_file, {})

    assert run.exit_code == 0, run.text
    assert run.out.count("is healthy, skipping") == 3


@pytest.mark.parametrize("line", ["NODE_03=pve3", "node_3=pve3", "NODE_3: pve3", "set NODE_3=pve3"])
def test_misspelled_node_is_refused_with_its_line(lab, homelab, line):
    env_file = lab.write_env(homelab.home / "lab.env", NODE_3=None)
    lines = env_file.read_text().splitlines()
    env_file.write_text("\n".join([*lines, line, ""]))

    run = homelab.with_file(env_file, {}, "--cron")

    assert run.exit_code == 2, run.text
    assert f"error: {env_file}, line {len(lines) + 1} has a misspelled key: the correct spelling is NODE_3=" in run.err
    assert lab.requests == []


@pytest.mark.parametrize("key", ["NODE", "NODE3"])
def test_node_key_without_a_number_is_reported(lab, homelab, key):
    lab.reset("healthy")
    env_file = lab.write_env(homelab.home / "lab.env", NODE_3=None)
    text = env_file.read_text()
    env_file.write_text(f"{text}\n{key}=pve3\n")

    run = homelab.with_file(env_file, {}, "--cron")

    assert run.exit_code == 2, run.text
    assert f"error: {env_file}: unknown key {key}: it looks like NODE_3" in run.err
    assert lab.requests == []
    env_file.write_text(f"{text}\n{key}=pve3\nNODE_3=\n")
    assert homelab.with_file(env_file, {}).exit_code == 0


def test_node_removed_from_the_file_is_skipped_and_the_others_continue(lab, homelab):
    lab.reset("healthy")

    run = homelab(NODE_3=None)

    assert run.exit_code == 0, run.text
    assert "warning: NODE_3 is not set, so" in run.err
    assert run.out.count("is healthy, skipping") == 2


# --- static addresses -------------------------------------------------------------------------------------------


@pytest.mark.parametrize("taken", ["node", "gateway", "VM", "broadcast"])
def test_static_address_used_twice_in_the_file_is_refused(lab, homelab, taken):
    node = lab.network.node(2)
    network = node.rpartition(".")[0]
    address = {"node": node, "gateway": f"{network}.1", "VM": f"{network}.77", "broadcast": f"{network}.255"}[taken]

    run = homelab(
        CLOUD_IP_CONFIG_1=f"ip={network}.77/24,gw={network}.1",
        CLOUD_IP_CONFIG_3=f"ip={address}/24",
    )

    assert run.exit_code == 2, run.text
    assert re.match(r"error: (the address in )?CLOUD_IP_CONFIG_3", run.err)
    assert "1 problem;" in run.err
    assert lab.requests == []


def test_server_with_a_static_address_may_be_listed_as_server(lab, homelab):
    lab.reset("healthy")
    vm = address_of(lab, "pve1")

    run = homelab(CLOUD_IP_CONFIG_1=f"ip={vm}/16", K3S_EXISTING_NODE_IP=f"{lab.env['K3S_EXISTING_NODE_IP']}, {vm}")

    assert run.exit_code == 0, run.text
    assert work_on(lab) == []


# --- sizes -------------------------------------------------------------------------------------------------------


def test_memory_share_too_small_for_a_vm_is_reported_with_the_resulting_size(lab, homelab):
    run = homelab("--node", "pve3", MEMORY_RATIO_3="0.05")

    assert run.exit_code == 1, run.text
    said = "MEMORY_RATIO_3=0.05 of 8 GiB is 0.399 GiB, less than the 2 GiB that a VM needs"
    assert said in run.err
    assert work_on(lab) == []


# --- the shortest file -------------------------------------------------------------------------------------------


def shortest_file(lab, homelab, *, without=""):
    """Return the README's minimal file with the emulator's addresses, and the emulator's connection settings."""
    lines = {
        "API_TOKEN": lab.env["API_TOKEN"],
        "NODE_1": "pve1",
        "NODE_HOST_1": lab.network.node(1),
        "STORAGE_1": "local-lvm",
        "K3S_EXISTING_NODE_IP": lab.env["K3S_EXISTING_NODE_IP"],
    }
    env_file = homelab.home / ".env"
    env_file.touch(mode=0o600)
    env_file.write_text("".join(f"{key}={value}\n" for key, value in lines.items() if key != without))
    return env_file, {
        name: value for name, value in lab.connection_env.items() if name != "PVE_IPS" and name not in lines
    }


def test_minimal_file_creates_a_member_on_a_network_without_dns(lab, homelab):
    give_home_the_key(lab, homelab)
    env_file, environment = shortest_file(lab, homelab)

    run = homelab.with_file(env_file, environment)

    assert run.exit_code == 0, run.text
    assert ready_members(lab) == {"k3s-server", "k3s-vm-pve1"}


def test_unresolvable_node_is_reported_with_the_key_to_set(lab, homelab):
    env_file, environment = shortest_file(lab, homelab, without="NODE_HOST_1")

    run = homelab.with_file(env_file, environment)

    assert run.exit_code == 1, run.text
    assert "\n  Set NODE_HOST_1 to the IP address of the Proxmox host.\n" in run.err
    assert "pve1: name not known" in run.err
