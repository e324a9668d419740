"""A computer without a journal, host keys or kubeconfig assumes nothing, and can still repair the cluster."""

import subprocess
from pathlib import Path

from support.scenarios.hazards import boot_id
from support.scenarios.interruptions import killed
from support.scenarios.long_waits import with_sparse_polling
from support.scenarios.new_computer import forget_everything, without_guest_keys
from support.scenarios.releases import NEXT_MINOR
from support.scenarios.world import address, k3s, trusting, voters

pytestmark = with_sparse_polling

FIRST, SECOND, THIRD = SERVERS = ("k3s-vm-pve1", "k3s-vm-pve2", "k3s-vm-pve3")


def wait(lab, clock, seconds):
    for _ in range(seconds // 10):
        clock.advance(10)
        lab.snapshot()


def test_cordon_of_a_killed_rebuild_is_lifted_from_another_computer_and_the_owners_is_not(lab, homelab, shared_clock):
    lab.reset("self-founded")
    lab.shell(FIRST, f"k3s kubectl cordon {SECOND}")
    with killed("POST", "/nodes/pve3/qemu/102/status/shutdown"):
        homelab("rebuild", THIRD, "--yes")
    forget_everything(homelab)

    homelab()
    assert k3s(lab)["nodes"][THIRD]["unschedulable"], "the first computer still has the lock"
    shared_clock.advance(7200)
    run = homelab()

    assert run.exit_code == 0, run.text
    assert [name for name, node in k3s(lab)["nodes"].items() if node["unschedulable"]] == [SECOND]
    assert "homelab/cordoned" not in lab.shell(FIRST, "k3s kubectl get nodes -o json")


def test_servers_keep_their_data_if_the_listed_one_has_started_an_empty_cluster(lab, homelab, shared_clock):
    lab.reset("self-founded")
    lab.shell(FIRST, "systemctl stop k3s; rm -rf /var/lib/rancher/k3s/server/db/etcd; systemctl start --no-block k3s")
    wait(lab, shared_clock, 120)
    uid = lab.shell(SECOND, "k3s kubectl get namespace kube-system -o jsonpath={.metadata.uid}")
    good_server = address(lab, SECOND)
    lab.power_off(102)
    wait(lab, shared_clock, 300)

    refused = homelab("--cron")
    assert "may have started an empty one" in refused.text
    wait(lab, shared_clock, 120)
    trusting(homelab.home)
    repaired = homelab(K3S_EXISTING_NODE_IP=good_server, SSH_KNOWN_HOSTS=None)

    assert (refused.exit_code, repaired.exit_code) == (3, 0), repaired.text
    assert lab.shell(FIRST, "k3s kubectl get namespace kube-system -o jsonpath={.metadata.uid}") == uid
    assert voters(lab) == list(SERVERS)


def test_no_command_takes_a_second_server_down_but_the_hung_one_is_rebuilt(lab, homelab):
    lab.reset("self-founded")
    assert homelab("rebuild", FIRST, "--yes").exit_code == 0
    lab.fault("panic", machine=THIRD)
    forget_everything(homelab)
    blind = without_guest_keys(lab, homelab.home)
    booted = boot_id(lab, FIRST)
    hung_os = lab.system_disk(102)

    for command, settings, advice in (
        (f"rebuild {FIRST} --force --yes", {}, "trust"),
        (f"plan rebuild {FIRST}", {}, "etcd may lose quorum"),
        (f"undo {FIRST} --yes", {}, "trust"),
        (f"undo {FIRST} --yes", {"K3S_EXISTING_NODE_IP": None}, "K3S_EXISTING_NODE_IP is not set"),
        (f"renew {FIRST}", {}, "is not in known_hosts"),
        (f"restart {FIRST}", {}, "--yes"),
        (f"stop {FIRST}", {}, "--yes"),
        (f"upgrade --to {NEXT_MINOR} --yes", {}, "trust"),
        (f"delete-vm {FIRST} --force --yes", {}, "etcd may lose its quorum"),
        ("--yes", {"VM_MEMORY_1": "3G"}, "trust"),
    ):
        run = homelab(*command.split(), **blind, **settings)

        assert (run.exit_code != 0, advice in run.text) == (True, True), f"{command}: {run.text}"
        assert (boot_id(lab, FIRST), lab.vitals().has_quorum) == (booted, True), f"{command}: {run.text}"

    homelab("rebuild", THIRD, "--yes", **blind)

    assert lab.system_disk(102) != hung_os
    assert lab.vitals().live_voters == lab.vitals().voters


def test_working_agent_keeps_its_os_and_its_disks_while_its_data_cannot_be_checked(lab, homelab):
    lab.reset("self-founded", servers=1)
    assert homelab().exit_code == 0
    forget_everything(homelab)
    blind = without_guest_keys(lab, homelab.home)
    booted = boot_id(lab, THIRD)

    for settings in (blind, blind | {"K3S_EXISTING_NODE_IP": None}):
        for command in ("rebuild", "delete-vm"):
            run = homelab(command, THIRD, "--force", "--yes", **settings)

            assert (run.exit_code != 0, "--allow-data-loss" in run.err) == (True, True), run.text
            assert boot_id(lab, THIRD) == booted
    assert homelab("plan", "rebuild", THIRD, "--allow-data-loss", THIRD, K3S_EXISTING_NODE_IP=None).exit_code == 0


def test_undo_first_authorizes_the_key_of_this_computer_on_the_old_os(lab, homelab):
    lab.reset("self-founded")
    old_os = lab.system_disk(102)
    assert homelab("rebuild", THIRD, "--yes").exit_code == 0
    key = homelab.home / "new-key"
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", key], check=True)
    public_key = key.with_suffix(".pub").read_text().strip()
    for name in SERVERS:
        lab.shell(name, f"echo {public_key} >> /home/ubuntu/.ssh/authorized_keys")
    for node in lab.spec.nodes:
        lab.shell(node.name, f"mkdir -p -m 700 /root/.ssh; echo {public_key} >> /root/.ssh/authorized_keys")
    both_keys = homelab.home / "both.pub"  # as the runbook advises for two computers
    both_keys.write_text(f"{Path(lab.env['SSH_PUBKEY_PATH']).read_text().strip()}\n{public_key}\n")
    forget_everything(homelab)

    run = homelab("undo", THIRD, "--yes", SSH_KEY_PATH=str(key), SSH_PUBKEY_PATH=str(both_keys))

    assert (run.exit_code, lab.system_disk(102)) == (0, old_os), run.text


def test_server_that_is_down_is_named_as_the_cause_and_started(lab, homelab, shared_clock):
    lab.reset("self-founded")
    lab.power_off(100)
    wait(lab, shared_clock, 120)
    blind = without_guest_keys(lab, homelab.home)

    runs = [homelab(command, **blind) for command in ("status", "doctor", "plan")]
    trusting(homelab.home)
    started = homelab("start", FIRST, **blind | {"SSH_KNOWN_HOSTS": None})

    for run in runs:
        assert "Check K3S_EXISTING_NODE_IP" not in run.text, run.text
    assert f"start {FIRST}" in runs[0].text
    assert (started.exit_code, voters(lab)) == (0, list(SERVERS)), started.text


def test_hang_of_an_os_that_was_set_up_elsewhere_is_recognized(lab, homelab, shared_clock):
    lab.reset("self-founded", servers=1)
    assert homelab().exit_code == 0
    forget_everything(homelab)
    lab.fault("panic", machine=FIRST)
    shared_clock.advance(900)

    run = homelab("status")

    assert f"restart {FIRST}" in run.text, run.text
    assert "Check K3S_EXISTING_NODE_IP" not in run.text, run.text
