"""A k3s that keeps exiting. The unit tests of k3s_manager/service/restarts.py have the restarts that do not count."""

from __future__ import annotations

import json

from pvelab.lab import Lab
from support.clock import SteppingClock
from support.scenarios.harness import Homelab

SERVER = "k3s-vm-pve2"
SLOW_DISK = (
    '{"level":"warn","msg":"slow fdatasync","took":"9.1s","expected-duration":"1s"}',
    'E0101 03:00:00.000000     612 controllermanager.go:340] "leaderelection lost"',
)


def exit_on_slow_disk(lab: Lab, clock: SteppingClock) -> None:
    async def exit_once(admin):
        systemd = admin.site.guest(SERVER).systemd
        unit = systemd.find("k3s.service")
        for line in SLOW_DISK:
            systemd.note(unit, line)
        systemd.main_process_exited(unit, 1)

    clock.advance(1800)
    lab.as_admin(exit_once)
    lab.wait_until(lambda: lab.shell(SERVER, "systemctl is-active k3s || true") == "active\n")


def kinds(homelab: Homelab) -> list[str]:
    return [finding["kind"] for finding in json.loads(homelab("status", "--json").out)["health"]]


def test_third_exit_in_a_day_is_reported_with_its_cause_until_a_day_has_passed(
    lab: Lab, homelab: Homelab, shared_clock: SteppingClock
) -> None:
    lab.reset("self-founded", servers=3)
    exit_on_slow_disk(lab, shared_clock)
    exit_on_slow_disk(lab, shared_clock)
    assert "k3s-restarts" not in kinds(homelab)

    exit_on_slow_disk(lab, shared_clock)

    for run in (homelab("--cron"), homelab("status")):
        assert run.exit_code == 0, run.text
        assert f"k3s keeps exiting on {SERVER}" in run.text
        assert "its disk is too slow for etcd; its log says: slow fdatasync, took 9.1s" in run.text
    shared_clock.advance(24 * 3600)
    assert "k3s-restarts" not in kinds(homelab)


def test_only_server_in_a_crash_loop_is_explained_until_it_is_cured(
    lab: Lab, homelab: Homelab, shared_clock: SteppingClock
) -> None:
    name = "k3s-vm-pve1"
    lab.reset("self-founded", servers=1)
    lab.shell(name, "echo 'kube-apiserver-arg: [event-tll=2h]' >> /etc/rancher/k3s/config.yaml")
    lab.shell(name, "systemctl restart --no-block k3s")
    started_at = shared_clock.now()
    lab.wait_until(lambda: shared_clock.now() > started_at + 400, 600)

    run = homelab("status")

    assert f"k3s keeps exiting on {name}" in run.text
    assert "unknown flag: --event-tll" in run.text
    assert "Correct or remove that flag" in run.text

    lab.shell(name, "sed -i /event-tll/d /etc/rancher/k3s/config.yaml")
    lab.wait_until(lambda: shared_clock.now() > started_at + 600, 600)
    assert "k3s-restarts" not in kinds(homelab)


def test_server_that_has_lost_its_database_is_not_told_to_delete_its_node(
    lab: Lab, homelab: Homelab, shared_clock: SteppingClock
) -> None:
    lab.reset("self-founded", servers=3)
    lab.shell(SERVER, "systemctl stop k3s; rm -rf /var/lib/rancher/k3s/server/db/etcd; systemctl start --no-block k3s")
    started_at = shared_clock.now()
    lab.wait_until(lambda: shared_clock.now() > started_at + 400, 600)

    run = homelab("status")

    assert "it has lost its etcd data; its log says: etcd cluster join failed" in run.text
    assert (f"run {SERVER}" in run.text, "delete node" in run.text) == (True, False)
