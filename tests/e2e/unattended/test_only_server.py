"""The only k3s server fails, and takes the cluster with it. `scripts/bench --agreement --hosts 1` tries every fault."""

import re

import pytest

from support.scenarios.long_waits import with_sparse_polling
from support.scenarios.world import power_off, ready_members, vm_on
from support.server_faults import START_ADVICE, Server, break_server, shorten_waits_for_stalled_ports

NAME = "k3s-vm-pve1"


@pytest.fixture
def server(lab, shared_clock):
    lab.reset("self-founded", servers=1)
    return Server(lab, shared_clock, "pve1")


@pytest.fixture
def schedule(homelab, receiver, shared_clock):
    """Return a function that lets minutes pass, starts a scheduled run, and returns its notifications."""

    def run(minutes=0):
        for _ in range(minutes * 12):
            shared_clock.advance(5)
        homelab("--cron", "--every", "2", NOTIFY_URL=f"{receiver.url}/notify", BACKUP_DIR="off")
        return receiver.taken()

    return run


def boot_id(lab):
    return lab.shell(NAME, "cat /proc/sys/kernel/random/boot_id")


@with_sparse_polling
def test_starved_server_is_restarted_after_ten_minutes(lab, server, schedule, monkeypatch):
    schedule(10)
    first_boot = boot_id(lab)
    shorten_waits_for_stalled_ports(monkeypatch)
    lab.fault("starved", machine=server.name)

    schedule(2)
    assert boot_id(lab) == first_boot

    (message,) = schedule(10)
    assert boot_id(lab) != first_boot
    assert "stopped responding and was restarted" in message.title


@with_sparse_polling
def test_full_data_disk_grows_while_k3s_is_down(lab, homelab, server, schedule):
    schedule(10)
    break_server(server, "start-with-full-data-disk")

    (alert,) = [*schedule(2), *schedule(6)]
    key, size = re.search(r"set (VM_DISK_SIZE_1)=(\w+)", alert.text).groups()
    run = homelab("--yes", **{key: size})

    assert ("its data disk is full" in alert.text, START_ADVICE.search(alert.text)) == (True, None)
    assert run.exit_code == 0, run.text
    assert NAME in ready_members(lab)


@with_sparse_polling
def test_command_that_a_run_prints_for_an_unreadable_image_store_brings_the_node_back(lab, homelab, server):
    folder = "/var/lib/rancher/k3s/agent/containerd/io.containerd.metadata.v1.bolt"
    lab.shell(server.name, f"mkdir -p {folder}; echo torn > {folder}/meta.db; sync; systemctl restart k3s")
    lab.wait_until(lambda: NAME not in ready_members(lab))

    run = homelab()
    lab.shell(NAME, re.search(r"ssh \S+ '(sudo mv .*)'", run.err)[1])

    assert "containerd has not loaded its plugins" in run.err
    lab.wait_until(lambda: NAME in ready_members(lab))


@with_sparse_polling
def test_starved_server_gets_more_memory_while_k3s_is_down(lab, homelab, server, shared_clock, monkeypatch):
    homelab()
    shared_clock.advance(600)
    shorten_waits_for_stalled_ports(monkeypatch)
    break_server(server, "starved-with-agent")

    run = homelab("--yes", VM_MEMORY_1="9G")

    assert run.exit_code == 0, run.text
    assert vm_on(lab, "pve1")[1]["config"]["memory"] == "9216"
    assert NAME in ready_members(lab)


@with_sparse_polling
def test_start_of_the_server_is_confirmed_and_an_os_that_no_longer_boots_is_urgent(
    lab, homelab, server, schedule, shared_clock
):
    schedule(10)
    power_off(lab, "pve1")

    (update,) = schedule(2)
    assert (update.priority, "It is Ready again" in update.text) == ("default", True)

    break_server(server, "os-broken-by-crash")
    (alert,) = schedule(2)
    assert (alert.priority, "The cluster is down" in alert.title) == ("high", True)
    assert f"rebuild {NAME}" in alert.text
    assert "is not running" not in alert.text

    shared_clock.advance(1200)
    error = homelab("kubeconfig").err
    assert ("appears to hang" in error, "SSH log" in error) == (True, False)


def test_server_that_answers_between_its_exits_is_not_taken_for_ready(lab, homelab, server, schedule, shared_clock):
    def wait_until_it_answers():
        while "Ready" not in lab.shell(NAME, "k3s kubectl get nodes || true"):
            shared_clock.advance(2)

    schedule(10)
    break_server(server, "config-flag")
    for _ in range(100):  # systemd restarts k3s only once for each step of the clock
        shared_clock.advance(3)

    wait_until_it_answers()
    assert NAME in ready_members(lab)
    status = homelab("status")
    wait_until_it_answers()
    run = homelab()

    assert (status.exit_code, "unknown flag: --max-pod" in status.text) == (1, True), status.text
    assert (run.exit_code != 0, "unknown flag: --max-pod" in run.text) == (True, True), run.text
    assert "other k3s servers" not in status.text + run.text


@with_sparse_polling
def test_agent_that_crashes_during_the_outage_is_an_alert_only_if_it_fails_once_the_server_is_back(lab, joined_home):
    home = joined_home(on=None, servers=1, vms=2, HUNG_VM="report")
    home.tick(20, every=20)
    lab.fault("panic", machine=NAME)
    home.tick(12, every=6)  # an alert waits five minutes, and the runs differ in length by a poll
    assert [one.title for one in home.taken() if one.priority == "high"] != []

    home.crash("pve2")
    home.tick(15, every=5)

    (update,) = home.taken()
    assert (update.title.endswith("k3s-vm-pve2 went down and was started: update"), update.priority) == (
        True,
        "default",
    )

    lab.fault("k3s-trouble", kind="containerd", machine="k3s-vm-pve2")
    lab.shell("k3s-vm-pve2", "systemctl restart --no-block k3s-agent")
    lab.shell("pve1", f"qm reset {vm_on(lab, 'pve1')[0]}")
    for _ in range(60):  # the server boots
        home.clock.advance(5)
    home.tick(20, every=10)

    (alert,) = (one for one in home.taken() if one.priority == "high")
    assert ("k3s-vm-pve2" in alert.title, "containerd" in alert.text, NAME in alert.text) == (True, True, False), alert
