"""Only `create-cluster` creates a k3s cluster on Proxmox hosts that have none."""

import errno
import json
import os
import re
import shutil
import signal
import subprocess
from pathlib import Path

import pytest
import yaml

from support.scenarios.interruptions import Ending, killed, killed_at_command
from support.scenarios.world import (
    NO_JOIN,
    address_of,
    before,
    k3s,
    power_off,
    ready_members,
    servers,
    uuids,
    voters,
    work_on,
)

MEMBERS = {"k3s-vm-pve1", "k3s-vm-pve2", "k3s-vm-pve3"}
KEY = "K3S_EXISTING_NODE_IP"


class Home:
    """A setup whose `.env` persists between commands."""

    def __init__(self, lab, homelab, **settings):
        self.lab, self.homelab = lab, homelab
        self.env_file = lab.write_env(homelab.home / ".env", KUBECONFIG=None, **settings)

    def __call__(self, *words, **environment):
        return self.homelab.with_file(self.env_file, environment, *words)

    def servers_in_env(self):
        lines = [line for line in self.env_file.read_text().splitlines() if line.startswith(KEY)]
        return lines[-1].partition("=")[2].split(",") if lines else []


@pytest.fixture
def home(lab, homelab):
    lab.reset("bare")
    return Home(lab, homelab)


def home_with(lab, homelab, vm_count):
    """Return a setup without a cluster in which only the first nodes are enabled."""
    lab.reset("bare")
    return Home(lab, homelab, **{f"NODE_ENABLED_{number}": "0" for number in range(vm_count + 1, 4)})


@pytest.fixture
def small_home(lab, homelab):
    return home_with(lab, homelab, 1)


@pytest.mark.core
@pytest.mark.quick
def test_three_nodes_become_a_cluster_whose_first_server_a_plain_run_rebuilds(lab, home, via):
    founded = home("create-cluster", "--via", via)

    assert founded.exit_code == 0, founded.text
    assert ready_members(lab) == servers(lab) == MEMBERS
    assert voters(lab) == sorted(MEMBERS)
    assert founded.out.splitlines()[-3:-1] == ["Next:", "  kubectl get nodes"]
    assert sorted(home.servers_in_env()) == sorted(address_of(lab, node) for node in ("pve1", "pve2", "pve3"))

    for vm in lab.snapshot()["vms"].values():
        mac = vm["config"]["net0"].partition("=")[2].partition(",")[0]
        assert f"Reserve {address_of(lab, vm['node'])} for {mac}" in founded.out

    written = len(work_on(lab))
    again = home("--via", via)

    assert again.exit_code == 0, again.text
    assert again.text.count("already in cluster, skipping") == 3
    assert "warning" not in again.text
    assert len(work_on(lab)) == written

    systems = uuids(lab)
    power_off(lab, "pve1")
    lab.wait_until(lambda: ready_members(lab) == MEMBERS - {"k3s-vm-pve1"})
    repaired = home()

    assert repaired.exit_code == 0, repaired.text
    assert ready_members(lab) == servers(lab) == MEMBERS
    assert len(set(systems.values()) & set(uuids(lab).values())) == 2
    assert "already in cluster, skipping" in home().text


def test_unreachable_nodes_are_reported_with_the_cause(lab, home):
    lab.fault("bad-certificate")

    refused = home("create-cluster", "--via", "api")

    assert refused.exit_code == 1
    assert len(re.findall(r"cannot reach Proxmox host \S+: .*certificate verify failed", refused.err)) == 3, (
        refused.text
    )


@pytest.mark.skipif(shutil.which("kubectl") is None, reason="kubectl is not installed")
def test_last_line_is_the_command_that_shows_the_nodes(small_home):
    founded = small_home("create-cluster")

    environment = {"HOME": str(small_home.homelab.home), "PATH": os.environ["PATH"]}
    shown = subprocess.run(
        ["sh", "-c", founded.out.splitlines()[-2]], env=environment, capture_output=True, text=True, check=True
    )
    assert [line.split()[:2] for line in shown.stdout.splitlines()[1:]] == [["k3s-vm-pve1", "Ready"]]


def test_two_nodes_become_one_server_and_one_agent(lab, home):
    founded = home("create-cluster", NODE_ENABLED_3="0")

    assert founded.exit_code == 0, founded.text
    assert ready_members(lab) == MEMBERS - {"k3s-vm-pve3"}
    assert servers(lab) == {"k3s-vm-pve1"}


def test_node_that_is_down_does_not_stop_the_others_and_the_same_command_adds_it_later(lab, home):
    lab.fault("node-down", node="pve2")
    first = home("create-cluster")
    assert first.exit_code == 3, first.text
    assert ready_members(lab) == MEMBERS - {"k3s-vm-pve2"}

    lab.clear_faults()
    founded = uuids(lab)

    again = home("create-cluster")

    assert again.exit_code == 0, again.text
    assert ready_members(lab) == MEMBERS
    assert founded.items() <= uuids(lab).items()


def test_failure_of_the_first_node_does_not_create_the_cluster_on_another(lab, homelab):
    home = home_with(lab, homelab, 2)
    lab.fault("node-down", node="pve1")

    founded = home("create-cluster")

    assert founded.exit_code == 3, founded.text
    assert lab.snapshot()["k3s"] == []
    assert "NODE_ENABLED_1=0" in founded.err

    assert home("create-cluster", NODE_ENABLED_1="0").exit_code == 0
    assert ready_members(lab) == {"k3s-vm-pve2"}


@pytest.mark.parametrize(
    ("interruption", "vm_count"),
    [
        (killed("POST", "/nodes/pve1/qemu", after=True), 1),
        (killed_at_command("sh /var/lib/homelab/install-k3s.sh"), 1),
        (killed_at_command("systemctl restart --no-block k3s"), 1),
        (killed_at_command("k3s kubectl get nodes"), 3),
        (killed_at_command("k3s.yaml"), 1),
    ],
    ids=["vm-made", "before-install", "before-start", "started", "before-kubeconfig"],
)
def test_killed_creation_is_resumed_by_the_same_command(lab, homelab, interruption, vm_count):
    home = home_with(lab, homelab, vm_count)
    with interruption:
        home("create-cluster")

    again = home("create-cluster")

    assert again.exit_code == 0, again.text
    assert ready_members(lab) == servers(lab) == set(sorted(MEMBERS)[:vm_count])
    assert len(lab.snapshot()["vms"]) == vm_count
    assert len(home.servers_in_env()) == vm_count


@pytest.mark.parametrize(
    ("moment", "vm_count"),
    [
        (r"POST /nodes/pve1/qemu", 1),
        (lambda one: "install-k3s.sh" in one.command_line, 1),
        (lambda one: "pve1" not in one.machine and "install-k3s.sh" in one.command_line, 3),
    ],
    ids=["making-vms", "creating-cluster", "joining-others"],
)
def test_after_ctrl_c_every_command_suggests_how_to_resume(lab, homelab, moment, vm_count):
    home = home_with(lab, homelab, vm_count)
    before(lab, moment, Ending(signal.SIGINT).give)

    interrupted = home("create-cluster")

    assert interrupted.exit_code == 130
    assert "Interrupted. To resume, run:\n  " in interrupted.err
    assert [interrupted.text.count(word) for word in ("To resume", "FAILED", "error:")] == [1, 0, 0], interrupted.text
    assert interrupted.err.endswith(" create-cluster\n")
    for run in (interrupted, home("status"), home("plan"), home("plan", "--json"), home("doctor"), home("kubeconfig")):
        assert f" --env {home.env_file} create-cluster" in run.text
        assert "run again" not in run.text
        assert "same command again" not in run.text

    again = home("create-cluster")
    assert again.exit_code == 0, again.text
    assert ready_members(lab) == set(sorted(MEMBERS)[:vm_count])
    assert len(home.servers_in_env()) == vm_count


def test_cluster_that_is_not_finished_is_reported_in_json_too(lab, small_home):
    before(lab, lambda one: "install-k3s.sh" in one.command_line, Ending(signal.SIGINT).give)

    problems = {one["what"]: one["cure"] for one in json.loads(small_home("create-cluster", "--json").out)["outcomes"]}

    report_progress = problems["the new k3s cluster is not finished"]
    assert report_progress.endswith(" create-cluster")
    assert json.loads(small_home("doctor", "--json").out)["findings"][0]["cure"] == report_progress
    assert report_progress in json.loads(small_home("status", "--json").out)["warnings"][0]


# --- where there is a cluster, or was one -----------------------------------------------------------------------------


def commands_in(run):
    """Return the commands that the messages suggest."""
    return re.findall(r"To (?:abandon the existing cluster|uninstall the existing k3s), .*\n\s+(.+)", run.err)


def test_server_that_became_ready_after_an_interrupted_cluster_creation_is_never_deleted(lab, home):
    before(
        lab,
        lambda arrival: "restart --no-block k3s" in arrival.command_line,
        lambda: lab.later(2.0, lambda: lab.fault("guest-ssh", machine="k3s-vm-pve1")),
    )
    assert home("create-cluster").exit_code != 0
    lab.clear_faults()
    lab.wait_until(lambda: "k3s-vm-pve1" in ready_members(lab))
    founded = uuids(lab)
    power_off(lab, "pve1")

    run = home()

    assert uuids(lab) == founded, run.text


def test_deleting_the_first_vm_abandons_cluster_creation(lab, small_home, homelab):
    with killed_at_command("restart --no-block k3s"):
        small_home("create-cluster")
    vmid = next(vmid for vmid, vm in lab.snapshot()["vms"].items() if vm["node"] == "pve1")

    assert homelab.delete("pve1", str(vmid), "--yes", K3S_EXISTING_NODE_IP=None).exit_code == 1
    deleted = homelab.delete("pve1", str(vmid), "--yes", "--force", K3S_EXISTING_NODE_IP=None)

    assert deleted.exit_code == 0, deleted.text
    other = {"K3S_EXISTING_NODE_IP": "192.0.2.7"}
    assert "cannot create a second k3s cluster" in small_home("create-cluster", **other).err


@pytest.mark.parametrize("line", [KEY, f"export {KEY} "])
def test_suggested_command_abandons_the_cluster_in_env(lab, homelab, line):
    home = Home(lab, homelab)
    home.env_file.write_text(home.env_file.read_text().replace(KEY, line))

    refused = home("create-cluster")

    assert refused.exit_code == 1
    assert work_on(lab) == []
    (command,) = commands_in(refused)
    subprocess.run(["sh", "-c", command], check=True)
    assert home.servers_in_env() == [""]


def test_create_cluster_with_an_existing_cluster_explains_how_to_use_it_and_keeps_k3s(lab, homelab):
    lab.reset("healthy")

    refused = homelab("create-cluster")

    assert refused.exit_code == 1
    assert refused.err.count("error: ") == 1
    assert "To join the VMs to that cluster, run:" in refused.err
    assert "uninstall" not in refused.err


def test_suggested_commands_abandon_the_members_of_an_old_cluster(lab, homelab):
    lab.reset("self-founded")
    homelab(**NO_JOIN)
    home = Home(lab, homelab)
    home.env_file.write_text(re.sub(f"(?m)^{KEY}=.*", f"{KEY}=", home.env_file.read_text()))

    refused = home("create-cluster")

    assert refused.exit_code == 1
    assert work_on(lab) == []
    assert "k3s-uninstall.sh" not in refused.err
    assert (
        f"set K3S_EXISTING_NODE_IP={','.join(address_of(lab, node) for node in ('pve1', 'pve2', 'pve3'))} "
        in refused.err
    )
    (forget,) = commands_in(refused)
    assert "forget-cluster" in forget
    living = home("forget-cluster", "--yes")
    assert living.exit_code == 1
    (stop,) = re.findall("sudo systemctl disable --now k3s", living.err)
    for name in MEMBERS:
        lab.shell(name, stop)
    assert home("forget-cluster", "--yes").exit_code == 0
    for _ in range(2):
        founded = home("create-cluster")
        assert founded.exit_code == 3, founded.text
        uninstalls = re.findall(r"To join this cluster, .*/storage:\n((?: {4}.*\n)+)", founded.err)
        for command in (*commands_in(founded), *re.findall(r"\S.*", "".join(uninstalls))):
            type_on_its_vm(lab, command)

    founded = home("create-cluster")

    assert founded.exit_code == 0, founded.text
    assert founded.err.count("joined cluster as") == 2


def type_on_its_vm(lab, command):
    """Run a suggested `ssh ubuntu@ADDRESS COMMAND`, whether or not the command is quoted."""
    address, _, line = command.partition("@")[2].partition(" ")
    name = next(vm["config"]["name"] for vm in lab.snapshot()["vms"].values() if address_of(lab, vm["node"]) == address)
    lab.shell(name, line.strip("'"))


# --- where the servers are noted --------------------------------------------------------------------------------------


def test_line_is_printed_instead_of_saved_if_env_is_unwritable_or_overridden(lab, small_home):
    before = small_home.env_file.read_bytes()

    founded = small_home("create-cluster", K3S_EXISTING_NODE_IP="")

    assert founded.exit_code == 0, founded.text
    assert small_home.env_file.read_bytes() == before
    (line,) = (line for line in founded.out.splitlines() if line.startswith(f"  {KEY}="))
    assert line.rpartition(f"{KEY}=")[2].split(",") == [address_of(lab, "pve1")]


def test_env_on_a_full_disk_is_a_failure_that_names_the_line_and_leaves_no_empty_copy(small_home, monkeypatch):
    before, write_to_disk = small_home.env_file.read_bytes(), os.fsync

    def full(file):
        if Path(f"/proc/self/fd/{file}").readlink().name.startswith(".env"):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        write_to_disk(file)

    monkeypatch.setattr(os, "fsync", full)

    founded = small_home("create-cluster")

    assert founded.exit_code == 3, founded.text
    assert f"cannot write {small_home.env_file}: No space left on device" in founded.err
    assert f"so that later runs find the cluster: {KEY}=" in founded.err
    assert [file.read_bytes() for file in small_home.homelab.home.rglob(".env*")] == [before]


# --- the kubeconfig ---------------------------------------------------------------------------------------------------


def test_kubeconfig_is_merged_into_an_existing_file(lab, homelab):
    path = homelab.home / "mine.yaml"
    path.write_text(lab.kubeconfig("foreign").read_text())

    fetched = homelab("kubeconfig", "--output", str(path))

    assert fetched.exit_code == 0, fetched.text
    document = yaml.safe_load(path.read_text())
    assert [one["name"] for one in document["contexts"]] == ["default", "homelab"]
    assert document["current-context"] == "default"
    assert path.stat().st_mode & 0o777 == 0o600
    assert fetched.out == "kubectl --kubeconfig ~/mine.yaml --context homelab get nodes\n"


def used_by_kubectl(*files):
    """Return the CA that kubectl uses with these KUBECONFIG files. The first entry of each name wins."""
    documents = [yaml.safe_load(file.read_text()) for file in files]

    def first(kind, name):
        found = [one for document in documents for one in document.get(f"{kind}s") or [] if one["name"] == name]
        return found[0][kind]

    current = next(name for document in documents if (name := document.get("current-context")))
    return first("cluster", first("context", current)["cluster"])["certificate-authority-data"]


@pytest.mark.parametrize("is_same_file", [True, False])
def test_kubectl_keeps_using_the_users_other_cluster_of_the_same_name(lab, homelab, is_same_file):
    lab.reset("healthy")
    theirs, path = homelab.home / "work.yaml", homelab.home / "mine.yaml"
    theirs.write_text(lab.kubeconfig("foreign").read_text().replace("default", "homelab"))
    files, before = (path, theirs), used_by_kubectl(theirs)
    if is_same_file:
        files = (theirs.rename(path),)

    for _ in range(2):
        told = homelab("kubeconfig", "--output", str(path), KUBECONFIG=":".join(map(str, files)))

    assert told.exit_code == 0, told.text
    assert used_by_kubectl(*files) == before
    assert told.out == "kubectl --kubeconfig ~/mine.yaml --context homelab-2 get nodes\n"
    names = [one["name"] for one in yaml.safe_load(path.read_text())["contexts"]]
    assert names == (["homelab", "homelab-2"] if is_same_file else ["homelab-2"])


def test_file_that_is_not_a_kubeconfig_is_left_alone(homelab):
    path = homelab.home / "notes.txt"
    path.write_text("- what I wanted to remember\n")

    fetched = homelab("kubeconfig", "--output", str(path))

    assert fetched.exit_code == 1
    assert str(path) in fetched.err
    assert path.read_text() == "- what I wanted to remember\n"


def test_kubeconfig_without_a_cluster_says_how_to_get_one(homelab):
    assert "create-cluster" in homelab("kubeconfig", **NO_JOIN).err


def test_invalid_block_and_misspelled_package_are_in_the_result_and_a_role_label_is_set(lab, homelab):
    home = home_with(lab, homelab, 2)
    worker = "node-role.kubernetes.io/worker"

    run = home("create-cluster", CPU_RATIO_2="80%", CLOUD_PACKAGES="jqq", K3S_LABELS_1=f"{worker}=true")

    assert run.exit_code == 3, run.text
    assert "CPU_RATIO_2" in run.err
    assert "is missing jqq" in run.err
    assert "Cluster ready" not in run.text
    assert ready_members(lab) == {"k3s-vm-pve1"}
    assert k3s(lab)["nodes"]["k3s-vm-pve1"]["labels"][worker] == "true"


def test_packages_that_the_second_pass_installs_are_not_reported_as_missing(lab, small_home):
    lab.fault("no-internet")
    before(lab, lambda one: "install-k3s.sh" in one.command_line, lab.clear_faults)

    run = small_home("create-cluster")

    assert run.exit_code == 0, run.text
    assert "is missing" not in run.text
